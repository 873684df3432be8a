"""Moves state between a server and files, piece by piece.

A result, an export, the client's copy, a backup and an uploaded snapshot all arrive through a `FileReceiver`.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import TypeVar

from paramserver.snapshots.snapshot import Snapshot
from paramserver.system.file_writer import FileWriter
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import StateError
from paramserver.wire.progress import reading

#: Maximum number of bytes in a chunk.
CHUNK_BYTES = 1 << 20

T = TypeVar("T")


class FileReceiver(AbstractContextManager["FileReceiver"]):
    """Writes the pieces of one file after another, and reports the progress; see `wire.progress`.

    It holds only one piece in memory. If it is closed in the middle of a file, that file is discarded.

    Args:
        create: opens the file of a name.
        activity: describes the transfer for people, such as "fetching the parameters".
        total_bytes: the size of all files, which may be an estimate; 0 if it is not known.

    Raises:
        StateError: if a file cannot be written; every method can raise it. Its cause is the `OSError`.
    """

    def __init__(self, create: Callable[[str], FileWriter], activity: str, total_bytes: int = 0) -> None:
        self._create = create
        self._open = ExitStack()
        self._report = self._open.enter_context(reading(total_bytes, activity))
        self._files: dict[str, FileWriter] = {}
        self._current: FileWriter | None = None
        #: Number of bytes that have arrived.
        self.nbytes = 0

    def __exit__(self, *_: object) -> None:
        self.close()

    def add(self, name: str, data: bytes | memoryview, offset: int | None = None) -> None:
        """Write a piece of a file, by default after the last one. A new name completes the previous file."""
        if name not in self._files:
            self._finish_current()
            with self._naming_file(name):
                self._current = self._files[name] = self._open.enter_context(self._create(name))
        if self._files[name] is not self._current:
            raise StateError(f"more of the file {name!r} has arrived after its end")
        with self._naming_file(name):
            self._files[name].write(data, offset)
        self.nbytes += memoryview(data).nbytes
        self._report(self.nbytes)

    def finish(self) -> list[FileWriter]:
        """Complete the last file, and return all files in order."""
        self._finish_current()
        return list(self._files.values())

    def close(self) -> None:
        """End the transfer."""
        self._open.close()

    def _finish_current(self) -> None:
        if self._current is not None:
            with self._naming_file():
                self._current.finish()
            self._current = None

    @contextmanager
    def _naming_file(self, name: str = "") -> Iterator[None]:
        try:
            yield
        except OSError as error:
            location = name if self._current is None else self._current.location
            raise StateError(f"{location}: cannot be written: {error.strerror or error}") from error


async def in_thread(items: Iterator[T]) -> AsyncIterator[T]:
    """Yield items that take long to compute or to read from disk, without blocking the event loop."""
    while (item := await asyncio.to_thread(next, items, None)) is not None:
        yield item


def chunks(snapshot: Snapshot, partition: int) -> Iterator[pb.SnapshotChunk]:
    """Yield the snapshot of one server. The last chunk has the checksum."""
    digest = hashlib.sha256()
    pending = bytearray()
    # Pass an empty θ hash: the transfer checksum already covers θ.
    for piece in snapshot.pieces(""):
        for start in range(0, piece.nbytes, CHUNK_BYTES):
            values = piece[start : start + CHUNK_BYTES]
            if len(pending) + values.nbytes > CHUNK_BYTES:
                yield pb.SnapshotChunk(partition=partition, payload=bytes(pending))
                pending.clear()
            digest.update(values)
            pending += values
    yield pb.SnapshotChunk(partition=partition, payload=bytes(pending), sha256=digest.digest())
