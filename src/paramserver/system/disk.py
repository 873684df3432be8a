"""File locking, syncing and renaming.

Only on Linux does a sync protect against a power failure: macOS leaves the data in the cache of the drive, and Windows
cannot sync a folder. On all systems, whatever was written survives the death of the process.
"""

from __future__ import annotations

import errno
import os
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

if sys.platform == "win32":
    import msvcrt
else:
    import fcntl

#: The file that stands for its folder on Windows, where a folder cannot be opened.
FOLDER_LOCK = ".lock"

#: Whether a file can be replaced or deleted while it is open, and its reader keeps the old content.
KEEPS_OPEN_FILES = sys.platform != "win32"

#: Windows refuses to replace a file that a reader or a virus scanner has open. This is how long to wait for them.
_FILE_IN_USE_TIMEOUT_S = 5.0
_POLL_INTERVAL_S = 0.02


def lock(descriptor: int, wait: bool = False) -> None:
    """Lock a file until it is closed or the process ends. Forked children share the lock.

    Raises:
        BlockingIOError: if it is locked already, and `wait` is false.
        OSError: if the file system has no locks.
    """
    if sys.platform == "win32":
        # Seek to the start, because Windows locks a byte range that begins at the current position.
        os.lseek(descriptor, 0, os.SEEK_SET)
        while True:
            with suppress(PermissionError):
                msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
                return
            if not wait:
                raise BlockingIOError(errno.EAGAIN, "the file is locked")
            time.sleep(_POLL_INTERVAL_S)
    else:
        fcntl.flock(descriptor, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))


def delete_locked(path: Path, file: BinaryIO) -> None:
    """Delete a file that this process has locked, and close it."""
    if sys.platform == "win32":
        file.close()
        # Leave the file in place if another process has opened it in the meantime.
        with suppress(PermissionError):
            path.unlink(missing_ok=True)
    else:
        path.unlink(missing_ok=True)
        file.close()


def open_folder(path: Path) -> int:
    """Return a descriptor with which to `lock` or `sync` a folder. On Windows, this creates `FOLDER_LOCK` in it."""
    if sys.platform == "win32":
        return os.open(path / FOLDER_LOCK, os.O_RDWR | os.O_CREAT)
    return os.open(path, os.O_RDONLY | os.O_DIRECTORY)


def sync_folder(path: Path) -> None:
    """Make the names in a folder durable."""
    if sys.platform != "win32":
        folder = open_folder(path)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)


def sync_read_only(descriptor: int) -> None:
    """Sync a file that is open only for reading. Windows cannot do this."""
    if sys.platform != "win32":
        os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Make the content of a file durable, but not necessarily its times."""
    if hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:
        os.fsync(descriptor)


def create_for_appending(path: Path, mode: int) -> int:
    """Create a binary file that must not exist yet, and return its descriptor."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND
    if sys.platform == "win32":
        flags |= os.O_BINARY
    return os.open(path, flags, mode)


def write_buffers(descriptor: int, buffers: Sequence[bytes | memoryview]) -> int:
    """Write bytes from the start of `buffers` to a file, and return how many were written."""
    if sys.platform == "win32":
        return os.write(descriptor, b"".join(buffers))
    return os.writev(descriptor, buffers)


def replace(source: Path, target: Path) -> None:
    """Rename a file atomically, replacing any existing file at `target`."""
    if sys.platform == "win32":
        deadline = time.monotonic() + _FILE_IN_USE_TIMEOUT_S
        while time.monotonic() < deadline:
            with suppress(PermissionError):
                source.replace(target)
                return
            time.sleep(_POLL_INTERVAL_S)
        source.replace(target)
    else:
        source.rename(target)
