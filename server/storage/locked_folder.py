"""A folder that one server holds, and the durable way to write its files.

A file is synced before it is renamed, and the folder is synced afterwards. So anything announced as saved survives a
killed process and, on Linux, a power failure. The kernel releases the lock when the process ends.
"""

from __future__ import annotations

import errno
import hashlib
import os
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from paramserver.system import disk
from paramserver.system.new_files import PRIVATE_MODE, create
from paramserver.wire.errors import StateError
from paramserver.wire.versions import MARKER_FILE

PARTIAL_FILE = "snapshot.partial"

#: The disk is full or faulty. Other errors may only mean that the file system lacks a feature.
DISK_FAULTS = errno.ENOSPC, errno.EDQUOT, errno.EIO


class LockedFolder:
    """A folder that this process holds until it ends or calls `close`. It is created if it does not exist.

    Raises:
        StateError: if the folder is in use, or cannot be created or opened.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        #: Held while a snapshot is written: by a thread during training, by the event loop when a job is submitted.
        self.writing = threading.Lock()
        with as_state_error(path):
            _make(path)
            self._lock = disk.open_folder(path)
        try:
            with as_state_error(path):
                lock_folder(self._lock, path)
        except StateError:
            self.close()
            raise

    def close(self) -> None:
        """Release the directory for another server."""
        os.close(self._lock)

    def sync(self) -> None:
        """Sync the directory, so that the names of new files are durable.

        Raises:
            OSError: if that fails.
        """
        os.fsync(self._lock)

    def write_file(self, name: str, pieces: Iterable[memoryview]) -> None:
        """Replace a file that is not a snapshot of the current job, atomically and durably.

        Raises:
            StateError: if it cannot be written.
        """
        partial = self.path / f"{name}.partial"
        with as_state_error(self.path):
            try:
                self.write_synced(partial, pieces)
                disk.replace(partial, self.path / name)
            except OSError:
                with suppress(OSError):
                    partial.unlink()
                raise
            self.sync()

    @contextmanager
    def partial_file(self) -> Iterator[Path]:
        """Yield the path of an unfinished snapshot. If the block fails, remove it. `OSError` becomes `StateError`."""
        partial = self.path / PARTIAL_FILE
        try:
            yield partial
        except Exception as error:
            with suppress(OSError):
                partial.unlink()
            if isinstance(error, OSError):
                raise StateError(f"snapshot in {self.path}: {error.strerror}") from None
            raise

    @staticmethod
    def write_synced(partial: Path, pieces: Iterable[memoryview]) -> str:
        """Write a new file, sync it, and return the SHA-256 of its bytes."""
        digest = hashlib.sha256()
        # A killed server may have left a partial file.
        partial.unlink(missing_ok=True)
        with create(partial, PRIVATE_MODE) as file:
            for piece in pieces:
                digest.update(piece)
                file.write(piece)
            file.flush()
            os.fsync(file.fileno())
        return digest.hexdigest()


def _make(path: Path) -> None:
    """Make a directory and its parents durably."""
    if (path / MARKER_FILE).exists():
        return
    # Other users of the machine must not read parameters or gradients.
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    # Sync existing folders too: a server may have made them, and died before it synced them.
    for folder in path.parents:
        try:
            disk.sync_folder(folder)
        except OSError as error:
            if error.errno in DISK_FAULTS:
                raise


@contextmanager
def as_state_error(path: Path) -> Iterator[None]:
    """Turn an `OSError` in the block into a `StateError` that names the directory."""
    try:
        yield
    except OSError as error:
        raise StateError(f"state directory {path}: {error.strerror}") from None


def remove_durably(files: Iterable[Path]) -> None:
    """Remove those of the files that exist, in order; raise `StateError` if that fails."""
    for file in files:
        with as_state_error(file.parent), suppress(FileNotFoundError):
            file.unlink()
            disk.sync_folder(file.parent)


def lock_folder(folder: int, path: Path) -> None:
    """Lock the open folder at `path`; raise `StateError` if another server has locked it."""
    try:
        disk.lock(folder)
    except BlockingIOError:
        raise StateError(f"state directory {path}: another server uses it") from None
