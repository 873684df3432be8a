"""Writes the snapshots of a running job, unless the newest file has the same content already.

Each server decides this for its own file. So a follower whose file was deleted writes it again, and the others do not.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from paramserver.server.storage.job_folder import Saved, Written
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.snapshots.files import snapshot_files
from paramserver.snapshots.snapshot import Snapshot

#: The inode, the size, and the times of the last write and of the last change of any kind.
_FileStatus = tuple[int, int, int, int]


class _Last(NamedTuple):
    saved: Saved
    #: See `Snapshot.fingerprint`.
    fingerprint: bytes
    status: _FileStatus


class Pending(NamedTuple):
    """A snapshot between `SnapshotWriter.write_pending` and `SnapshotWriter.save`."""

    fingerprint: bytes
    #: The new file, or the earlier one that has the same content.
    file: Written | Saved


class SnapshotWriter:
    """Remembers the last snapshot that it has saved. Only one thread may use it.

    A job that is restored needs a new writer, because a version can have other values after a rollback.
    """

    def __init__(self, directory: StateDirectory) -> None:
        self._directory = directory
        self._last: _Last | None = None

    def write_pending(self, snapshot: Snapshot, is_cancelled: Callable[[], bool]) -> Pending:
        """Like `JobFolder.write_pending`, but write nothing if the snapshot is on disk already."""
        fingerprint = snapshot.fingerprint
        last = self._last
        if last is not None and last.fingerprint == fingerprint and last.status == self._status(last.saved.file):
            snapshot.release()
            return Pending(fingerprint, last.saved)
        return Pending(fingerprint, self._directory.snapshots.write_pending(snapshot, is_cancelled))

    def save(self, snapshot: Snapshot, common: int | None, pending: Pending) -> Saved:
        """Complete a snapshot; see `JobFolder.save`."""
        if isinstance(pending.file, Saved):
            return pending.file
        saved = self._directory.snapshots.save(snapshot, common, pending.file)
        status = self._status(saved.file)
        self._last = None if status is None else _Last(saved, pending.fingerprint, status)
        return saved

    def _status(self, file: Path) -> _FileStatus | None:
        """Return None unless a restart would continue from this file."""
        try:
            stat = file.stat()
            is_newest = file == self._directory.snapshots.newest_file and snapshot_files(self._directory.path)[-1:] == [
                file
            ]
        except OSError:
            return None
        return (stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns) if is_newest else None
