"""The ZIP archives in which a project's files travel to the workers, and the files that a job writes come back."""

from __future__ import annotations

import hashlib
import io
import json
import re
import stat
import zipfile
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from paramserver.models.loading.path_rules import is_user_code
from paramserver.system.new_files import atomically
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ProtocolError, RequestError
from paramserver.wire.job.file_names import MOST_BYTES, MOST_FILES

#: Endings of files that the user or their tools may run. A worker can never return such a file.
_CODE = (".py", ".pyc", ".pyw", ".pyd", ".so", ".dll", ".exe", ".sh", ".bat", ".cmd", ".ps1", ".ipynb", ".toml")
_CODE_NAMES = re.compile(r"(gnu)?makefile|dockerfile|(docker-)?compose(\.\w+)?\.ya?ml|requirements\.txt")

#: The output of the command that submits a job is often written to such a file in the project.
_LOGS = (".log", ".out")

_CHUNK_BYTES = 1 << 20


class Archive(NamedTuple):
    """The checked content of an archive. Names are relative paths with slashes."""

    #: The content of each file, and whether it is executable.
    files: dict[str, tuple[bytes, bool]]
    #: Files and folders of the project that were not sent, each with the reason.
    stayed: dict[str, str]
    #: In an archive of results, the `version` of the project that the job ran with.
    project: str

    @property
    def digests(self) -> dict[str, str]:
        """The SHA-256 of each file, except logs."""
        files = sorted(each for each in self.files.items() if not each[0].endswith(_LOGS))
        return {name: hashlib.sha256(content).hexdigest() for name, (content, _) in files}

    @property
    def version(self) -> str:
        """A hash of `digests`."""
        return hashlib.sha256(json.dumps(self.digests).encode()).hexdigest()

    def write(self, folder: Path) -> list[Path]:
        """Write the files below a folder, and return their paths.

        Raises:
            RequestError: if a link would lead a file out of the folder or into a hidden one. Nothing is written then.
            OSError: if a file cannot be written.
        """
        paths, real = [folder / name for name in self.files], folder.resolve()
        for path in paths:
            if not is_user_code(path.parent.resolve() / path.name, real):
                raise RequestError(f"{path} leads out of {folder}, or into a hidden folder, so no file was written")
        for path, (content, is_executable) in zip(paths, self.files.values(), strict=True):
            path.parent.mkdir(parents=True, exist_ok=True)
            with atomically(path, 0o777 if is_executable else 0o666, sync=False) as file:
                file.write(content)
        return paths


def can_travel(name: str) -> bool:
    """Return whether a name is a plain relative path that is not hidden and not among installed packages."""
    is_plain = name.isprintable() and "\\" not in name and all(part and part[0] != "." for part in name.split("/"))
    return is_plain and is_user_code(PurePosixPath("/", name), PurePosixPath("/"))


def can_return(name: str) -> bool:
    """Return whether a worker may write a file of this name into the user's folder."""
    last = name.rpartition("/")[2].casefold()
    return can_travel(name) and not last.endswith(_CODE) and not _CODE_NAMES.fullmatch(last)


def pack(folder: Path, names: Iterable[str], stayed: Mapping[str, str] | None = None, project: str = "") -> bytes:
    """Return an archive of files in a folder. Its bytes do not depend on their times, owners or order.

    Raises:
        OSError: if a file cannot be read.
    """
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name in sorted(names):
            entry = zipfile.ZipInfo(name)
            entry.external_attr = (stat.S_IFREG | 0o644 | (folder / name).stat().st_mode & stat.S_IXUSR) << 16
            archive.writestr(entry, (folder / name).read_bytes(), zipfile.ZIP_DEFLATED, compresslevel=1)
        # A comment has at most 64 kB.
        listed = [each for each in sorted((stayed or {}).items()) if len(json.dumps(each)) < 300][:200]
        archive.comment = json.dumps([dict(listed), project]).encode()
    return buffer.getvalue()


def unpack(data: bytes) -> Archive:
    """Return the content of an archive from anybody.

    Raises:
        ProtocolError: if it is damaged or too large, or has an entry that is not a plain file below its folder.
    """
    try:
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            entries, files = archive.infolist(), {}
            if len(entries) > MOST_FILES or sum(entry.file_size for entry in entries) > MOST_BYTES:
                raise ValueError(f"it expands to more than {MOST_FILES} files or {MOST_BYTES // 10**6} MB")
            folders = {str(folder) for entry in entries for folder in PurePosixPath(entry.filename[:4096]).parents}
            for entry in entries:
                name, mode = entry.filename, entry.external_attr >> 16
                is_file = stat.S_IFMT(mode) in (0, stat.S_IFREG) and name not in folders
                # Python does not limit the output of other methods of compression.
                if not (can_travel(name) and is_file and entry.compress_type <= zipfile.ZIP_DEFLATED):
                    raise ValueError(f"{name!r} is not a plain file below the folder")
                with archive.open(entry) as file:
                    files[name] = file.read(entry.file_size), bool(mode & stat.S_IXUSR)
            stayed, project = json.loads(archive.comment or '[{}, ""]')
            return Archive(files, {name: str(why) for name, why in stayed.items()}, str(project))
    except Exception as error:
        # A damaged archive can make `zipfile` raise almost any error.
        raise ProtocolError(f"the archive of the job's files is refused: {error}") from None


def pieces(
    kind: type[pb.WriteProjectRequest | pb.WriteResultsRequest], job_id: str, data: bytes
) -> Iterator[pb.WriteProjectRequest | pb.WriteResultsRequest]:
    """Yield the messages that send an archive."""
    for start in range(0, len(data), _CHUNK_BYTES):
        end = start + _CHUNK_BYTES
        yield kind(job_id=job_id, last=end >= len(data), payload=data[start:end])


def joined(replies: Iterable[pb.ReadFilesResponse]) -> bytes:
    """Return the archive in the answer of a server; empty if it has none.

    Raises:
        ProtocolError: if it is too large.
    """
    data = bytearray()
    for reply in replies:
        data += reply.payload
        if len(data) > 2 * MOST_BYTES:
            raise ProtocolError(f"the server sends an archive of more than {MOST_BYTES // 10**6} MB")
    return bytes(data)
