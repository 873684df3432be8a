"""Notices a snapshot that was damaged or removed after it was written, while it can still be written again."""

from __future__ import annotations

import hashlib
import logging
from pathlib import Path

from paramserver.snapshots.files import promised_sha256
from paramserver.system.mapped_files import BLOCK_BYTES

log = logging.getLogger(__name__)

#: The inode, the size, and the times of the last write and of the last change of any kind.
_FileStatus = tuple[int, int, int, int]


class FileChecks:
    """What is known about the content of a job's snapshots."""

    def __init__(self) -> None:
        #: What is wrong with each file that has failed its last `check`.
        self.faults: dict[Path, str] = {}
        self._last_good: tuple[Path, _FileStatus] | None = None

    def note_good(self, file: Path) -> None:
        """Remember a file that has just been written or read."""
        self.faults.pop(file, None)
        status = _status(file)
        self._last_good = None if status is None else (file, status)

    def is_unchanged(self, file: Path) -> bool:
        """Return whether this is the last good file, and no process has touched it since."""
        return file not in self.faults and self._last_good == (file, _status(file))

    def check(self, file: Path, trusts_disk: bool) -> bool:
        """Return whether a file is intact. With `trusts_disk`, read it only if a process has touched it."""
        if trusts_disk and self.is_unchanged(file):
            return True
        if fault := fault_of(file):
            self.faults[file] = fault
            log.error("%s", fault)
        else:
            self.note_good(file)
        return not fault


def fault_of(file: Path) -> str:
    """Return why a snapshot does not have the bytes that its name promises; usually empty."""
    digest = hashlib.sha256()
    try:
        # `sha256_of` would remember its answer, although a faulty disk changes no time stamp.
        with file.open("rb") as opened:
            while block := opened.read(BLOCK_BYTES):
                digest.update(block)
    except OSError as error:
        return f"snapshot {file} cannot be read: {error.strerror}"
    return "" if digest.hexdigest() == promised_sha256(file) else f"snapshot {file} is damaged"


def _status(file: Path) -> _FileStatus | None:
    try:
        stat = file.stat()
    except OSError:
        return None
    return stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns
