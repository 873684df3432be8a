"""The stream that carries the files that a script has written from a worker to the job's owner.

    {"project": "…", "files": 2, "bytes": 1048580}      a line of JSON, see `Summary`
    ["out/model.pt", 1048576]                           for each file, a line of JSON with its name and size,
    …                                                   its content, and the CRC-32 of that (4 bytes, little-endian)

The stream has no links, permissions or compression, and no process holds more than a chunk of it. Any worker's key can
write one, so a reader trusts nothing in it.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path, PurePosixPath
from typing import Any, BinaryIO, NamedTuple

from paramserver.models.loading.path_rules import casefolded_parts, path_hazard
from paramserver.system import disk
from paramserver.system.new_files import create
from paramserver.system.temporary import TemporaryFolder
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ProtocolError

CHUNK_BYTES = 1 << 20

_MAX_LINE_BYTES = 1 << 16
#: Python creates and deletes nested folders by recursion, so their depth needs a limit.
_MAX_PARTS = 100
_CHECKSUM_BYTES = 4


class Summary(NamedTuple):
    """The first line of the stream."""

    #: The `Archive.version` of the project that the script ran with.
    project: str
    files: int
    #: The total size of the files.
    bytes: int


class FileChanged(OSError):
    """A file has changed while it was being sent."""


def is_returnable(name: str) -> bool:
    """Return whether a name is a plain relative path. Like Git, refuse `.git`, whose settings can run commands."""
    parts = name.split("/")
    if "\0" in name or len(parts) > _MAX_PARTS or {"", ".", ".."}.intersection(parts):
        return False
    return ".git" not in casefolded_parts(PurePosixPath(name))


def stream_files(folder: Path, sizes: Mapping[str, int], project: str) -> Iterator[bytes]:
    """Yield the stream of these files in a folder, in chunks of less than 2 MiB.

    Raises:
        OSError: if a file cannot be read. `FileChanged` if it has another size.
    """
    chunk = bytearray(_line(Summary(project, len(sizes), sum(sizes.values()))._asdict()))
    for name, size in sizes.items():
        for piece in _pieces_of(folder, name, size):
            chunk += piece
            if len(chunk) >= CHUNK_BYTES:
                yield bytes(chunk)
                chunk.clear()
    yield bytes(chunk)


def send_stream(call: Callable[[Any], object], first: pb.WriteResultsRequest, chunks: Iterable[bytes]) -> None:
    """Pass the chunks of a stream to the RPC `WriteResults`. `first` names the job.

    Raises:
        OSError: if `chunks` raises it. The server then discards the stream.
        grpc.RpcError: if the call fails.
    """
    # gRPC would log an error in the requests, and raise one that does not name it.
    errors: list[OSError] = []

    def requests() -> Iterator[pb.WriteResultsRequest]:
        yield first
        try:
            for chunk in chunks:
                yield pb.WriteResultsRequest(payload=chunk)
        except OSError as error:
            errors.append(error)
        else:
            yield pb.WriteResultsRequest(last=True)

    try:
        call(requests())
    finally:
        if errors:
            raise errors[0]


def _pieces_of(folder: Path, name: str, size: int) -> Iterator[bytes]:
    yield _line([name, size])
    checksum = 0
    with (folder / name).open("rb") as file:
        while piece := file.read(min(CHUNK_BYTES, size - file.tell())):
            checksum = zlib.crc32(piece, checksum)
            yield piece
        if file.tell() != size or file.read(1):
            raise FileChanged(f"{name} is still being written")
    yield checksum.to_bytes(_CHECKSUM_BYTES, "little")


def _line(value: object) -> bytes:
    return json.dumps(value).encode() + b"\n"


class ReturnedFiles:
    """Reads the stream from its chunks.

    Raises:
        ProtocolError: from every method, if the stream is damaged or has a name that `is_returnable` refuses.
    """

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = iter(chunks)
        self._buffer = bytearray()
        #: None if the stream is empty.
        self.summary = self._read_summary() if self._fill() else None

    def write(
        self,
        folder: Path,
        is_wanted: Callable[[str], bool] = lambda _: True,
        report: Callable[[int], None] = lambda _: None,
    ) -> list[str]:
        """Write the files below an existing folder, and return their names. None appears until all have arrived.

        Args:
            is_wanted: chooses the files by name.
            report: is called with the number of bytes that have arrived.

        Raises:
            OSError: if a file cannot be written, or a link is in its way.
        """
        assert self.summary is not None
        names = []
        done_bytes = 0
        with TemporaryFolder(folder) as temporary:
            for _ in range(self.summary.files):
                name, size = self._read_entry(temporary, self.summary.bytes - done_bytes)
                with _create(temporary, name) as file:
                    for piece in self._read_content(name, size):
                        file.write(piece)
                        done_bytes += len(piece)
                        report(done_bytes)
                if is_wanted(name):
                    names.append(name)
            if done_bytes != self.summary.bytes or self._buffer or self._fill():
                raise _refusal("they do not have the size that was announced")
            _move(names, temporary, folder)
        return names

    def _read_summary(self) -> Summary:
        match self._read_line():
            case {"project": str(project), "files": int(files), "bytes": int(total)}:
                if 0 <= files < 2**63 and 0 <= total < 2**63:
                    return Summary(project, files, total)
        raise _refusal("their summary is malformed")

    def _read_entry(self, folder: Path, max_bytes: int) -> tuple[str, int]:
        match self._read_line():
            case [str(name), int(size)] if 0 <= size <= max_bytes:
                if not _is_plain_file(folder, name):
                    raise _refusal(f"{name!r:.200} is not a plain file below the folder")
                return name, size
        raise _refusal("the name or the size of a file is malformed")

    def _read_line(self) -> Any:
        while (end := self._buffer.find(b"\n", 0, _MAX_LINE_BYTES)) < 0:
            if len(self._buffer) >= _MAX_LINE_BYTES or not self._fill():
                raise _refusal("they are incomplete or damaged")
        try:
            return json.loads(self._read_exactly(end + 1))
        except (ValueError, RecursionError):
            raise _refusal("they are damaged") from None

    def _read_content(self, name: str, size: int) -> Iterator[bytes]:
        checksum = 0
        for start in range(0, size, CHUNK_BYTES):
            piece = self._read_exactly(min(CHUNK_BYTES, size - start))
            checksum = zlib.crc32(piece, checksum)
            yield piece
        if self._read_exactly(_CHECKSUM_BYTES) != checksum.to_bytes(_CHECKSUM_BYTES, "little"):
            raise _refusal(f"{name!r:.200} is damaged")

    def _read_exactly(self, count: int) -> bytes:
        while len(self._buffer) < count:
            if not self._fill():
                raise _refusal("they are incomplete")
        data = bytes(self._buffer[:count])
        del self._buffer[:count]
        return data

    def _fill(self) -> bool:
        """Append the next chunk to the buffer; return False at the end of the stream."""
        chunk = next(filter(None, self._chunks), b"")
        self._buffer += chunk
        return bool(chunk)


def _create(folder: Path, name: str) -> BinaryIO:
    try:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        return create(folder / name)
    except (FileExistsError, NotADirectoryError):
        raise _refusal(f"{name!r:.200} clashes with another name, at least on this disk") from None


def _is_plain_file(folder: Path, name: str) -> bool:
    """Return whether a name means on this system what it meant on the worker. Windows has drives and devices."""
    path = folder / name
    try:
        bytes(path)
    except UnicodeError:
        return False
    return is_returnable(name) and path.parts == (*folder.parts, *name.split("/")) and not path_hazard(path, [folder])


def _move(names: list[str], source: Path, target: Path) -> None:
    for name in names:
        for parent in PurePosixPath(name).parents[:-1]:
            if (target / parent).is_symlink():
                raise OSError(f"{target / parent} is a link")
    for name in names:
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        disk.replace(source / name, target / name)


def _refusal(reason: str) -> ProtocolError:
    return ProtocolError(f"the files that the job has returned are refused, because {reason}")
