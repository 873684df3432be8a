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


class _Last(NamedTuple):
    saved: Saved
    #: See `Snapshot.fingerprint`.
    fingerprint: bytes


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
        if last is not None and last.fingerprint == fingerprint and self._is_in_place(last.saved.file):
            snapshot.release()
            return Pending(fingerprint, last.saved)
        return Pending(fingerprint, self._directory.snapshots.write_pending(snapshot, is_cancelled))

    def save(self, snapshot: Snapshot, common: int | None, pending: Pending) -> Saved:
        """Complete a snapshot; see `JobFolder.save`."""
        if isinstance(pending.file, Saved):
            return pending.file
        saved = self._directory.snapshots.save(snapshot, common, pending.file)
        self._last = _Last(saved, pending.fingerprint)
        return saved

    def _is_in_place(self, file: Path) -> bool:
        """Return whether a file is unchanged, and a restart would continue from it."""
        snapshots = self._directory.snapshots
        try:
            is_newest = file == snapshots.newest_file and snapshot_files(snapshots.path)[-1:] == [file]
        except OSError:
            return False
        return is_newest and snapshots.checks.is_unchanged(file)
