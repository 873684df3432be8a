"""The files of a state directory as they were at one moment, for a backup.

The server replaces, deletes and appends to its files, but never overwrites their bytes. So an open file keeps the
bytes that it had when it was opened. This needs no copy on disk, and leaves nothing behind if the server is killed.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from paramserver.system.disk import KEEPS_OPEN_FILES
from paramserver.system.sockets import raise_descriptor_limit
from paramserver.wire.errors import StateError
from paramserver.wire.security.backup_key import is_transferable
from paramserver.wire.security.keys import key_file, old_key_file

_PIECE_BYTES = 1 << 20

#: If files still change after this many passes, another process is writing them.
_MAX_PASSES = 100


class OpenFiles:
    """Holds what `kill -9` would have left in a state directory during `open_all`. Belongs to the event loop."""

    def __init__(self, path: Path) -> None:
        self._path = path
        #: The open files by their paths in the directory.
        self._files: dict[str, BinaryIO] = {}
        #: The inode and the size of each of `_files` and `errors`.
        self._opened: dict[str, tuple[int, int]] = {}
        #: Why each of the other files could not be opened, or read to its end.
        self.errors: dict[str, str] = {}

    async def open_all(self) -> None:
        """Open all files.

        Raises:
            StateError: if that fails.
        """
        if not KEEPS_OPEN_FILES:
            raise StateError(f"a server on Windows cannot make a backup: stop it, and copy {self._path} and its key")
        try:
            # In a thread, because the first pass may have to wait for the disk.
            listing = await asyncio.to_thread(self._list)
            # While this blocks the event loop, no write begins. The threads finish their writes within a few passes.
            for _ in range(_MAX_PASSES):
                self._reopen_changed(listing)
                if (listing := self._list()) == self._opened:
                    return
        except OSError as error:
            advice = ". Start the server with a higher `ulimit -n`" if error.errno == errno.EMFILE else ""
            raise StateError(f"the server cannot open {error.filename}: {error.strerror}{advice}") from None
        raise StateError(f"another process keeps changing files in {self._path}: make it write somewhere else")

    def _list(self) -> dict[str, tuple[int, int]]:
        # Exclude the server's key files, which the operator may keep in this directory.
        keys = [file.stat() for file in (key_file(), old_key_file()) if os.path.exists(file)]
        files = (each for each in _walk(str(self._path)) if not any(os.path.samestat(each[1], key) for key in keys))
        return {name: (stat.st_ino, stat.st_size) for name, stat in files}

    def _reopen_changed(self, listing: dict[str, tuple[int, int]]) -> None:
        for name, _ in self._opened.items() - listing.items():
            if self.errors.pop(name, None) is None:
                self._files.pop(name).close()
            del self._opened[name]
        # Leave a quarter of the file descriptors for snapshots and new connections.
        highest = raise_descriptor_limit() * 3 // 4
        for name in listing.keys() - self._opened.keys():
            try:
                self._files[name] = file = (self._path / name).open("rb")
            except FileNotFoundError:
                continue
            except OSError as error:
                if error.errno in (errno.EMFILE, errno.ENFILE):
                    raise
                self.errors[name] = f"{self._path / name}, which the server cannot open: {error.strerror}"
                self._opened[name] = listing[name]
                continue
            stat = os.fstat(file.fileno())
            self._opened[name] = stat.st_ino, stat.st_size
            if file.fileno() > highest:
                raise OSError(errno.EMFILE, os.strerror(errno.EMFILE), f"the {len(listing)} files in {self._path}")

    @property
    def nbytes(self) -> int:
        """The size of all files."""
        return sum(size for _, size in self._opened.values())

    async def pieces(self) -> AsyncIterator[tuple[str, bytes]]:
        """Yield the content of one file after another, with its path. An empty file has one empty piece.

        If a file cannot be read, it is added to `errors`, and the next one follows.
        """
        for name in sorted(self._files):
            _, size = self._opened[name]
            with self._files.pop(name) as file:
                for start in range(0, max(size, 1), _PIECE_BYTES):
                    count = min(size - start, _PIECE_BYTES)
                    try:
                        piece = await asyncio.to_thread(file.read, count)
                    except OSError as error:
                        self.errors[name] = f"{self._path / name}, which the server cannot read: {error.strerror}"
                        break
                    if len(piece) < count:
                        self.errors[name] = f"{self._path / name}, which another process has shortened"
                        break
                    yield name, piece

    def close(self) -> None:
        """Close the files that were not read."""
        for file in self._files.values():
            file.close()


def _walk(folder: str, prefix: str = "") -> Iterator[tuple[str, os.stat_result]]:
    """Yield the files below a folder, except unfinished ones, which are hidden or end in `.partial`."""
    for entry in [*os.scandir(folder)]:
        if is_transferable(entry.name) and not entry.name.endswith(".partial"):
            try:
                is_folder = entry.is_dir()
                stat = entry.stat() if entry.is_file() else None
            except FileNotFoundError:
                continue
            except OSError:
                # Opening the file will fail too, and that is reported.
                is_folder, stat = False, os.stat_result((0,) * 10)
            if is_folder:
                with suppress(FileNotFoundError):
                    yield from _walk(entry.path, f"{prefix}{entry.name}/")
            elif stat is not None:
                yield prefix + entry.name, stat
