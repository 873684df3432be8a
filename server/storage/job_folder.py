"""The snapshots of the current job in a state directory: writes them, and replaces one job with the next.

All files of a job share a tag, which is chosen when the job is submitted. It is read from the file names and never
computed again, so a later release of this program finds the same files.

Recovery deletes nothing that it cannot replace. If a snapshot cannot be read, or the newest is missing, it raises an
error that names the file. Only a damaged snapshot leads to a fallback to an older one. The skipped files stay in place
until the job saves something new, and are then set aside.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from paramserver.server.storage.earlier_results import EarlierResults
from paramserver.server.storage.file_checks import FileChecks
from paramserver.server.storage.fresh_start import check_fresh_start
from paramserver.server.storage.locked_folder import PARTIAL_FILE, LockedFolder, as_state_error
from paramserver.server.storage.skipped import move_aside, remove_skipped, skipped_files
from paramserver.server.storage.wal_reader import reach, remove_segments, segments
from paramserver.snapshots.files import (
    metadata_unless_damaged,
    read_snapshot,
    serial_of,
    snapshot_files,
    tag_of,
    unless_removed,
)
from paramserver.snapshots.newest import Newest, empty_record, read_newest, remove_newest, usable_files, write_newest
from paramserver.snapshots.snapshot import Snapshot, read_metadata
from paramserver.system import disk
from paramserver.wire.errors import StateError, Unreachable, UnreadableFile

log = logging.getLogger(__name__)

#: Number of snapshots kept per job.
KEPT_SNAPSHOTS = 2

_HOW_TO_ABANDON = (
    "to abandon this job and keep the others, move the directory's *.safetensors, *.log and newest-* files elsewhere"
)


class Saved(NamedTuple):
    """A snapshot on disk."""

    file: Path
    version: int
    #: Hash of θ; see `Snapshot.dense_sha256`.
    theta_sha256: str


class Written(NamedTuple):
    """The hashes of a snapshot that is on disk, but does not have its name yet."""

    sha256: str
    theta_sha256: str


class JobFolder:
    """The files of the current job. Call `load` first."""

    def __init__(self, folder: LockedFolder, results: EarlierResults) -> None:
        self._folder = folder
        self._results = results
        self.path = folder.path
        #: Makes the tags of one start of a server differ from those of another.
        self.salt = 0
        #: The job that the files belong to, and their tag.
        self.job_id = ""
        self.tag = _new_tag("", 0)
        #: The snapshots from which the job may continue, oldest first. None of them is known to be damaged.
        self.intact: list[Path] = []
        #: The job's damaged snapshots that are still in place, and what is wrong with each.
        self.damaged: dict[Path, str] = {}
        #: Versions of θ in the files that this process has read or written.
        self.versions: dict[Path, int] = {}
        self.checks = FileChecks()
        #: The content of `newest-*`; None if there is no such file.
        self._record: Newest | None = None
        #: First snapshots of refused jobs that could be neither synced nor removed.
        self._in_doubt: set[Path] = set()
        self._serial = 0
        #: Whether the partial file is in use, between `write_pending` and `save` or `discard_pending`.
        self._has_pending_file = False

    def load(self) -> Snapshot | None:
        """Read the newest undamaged snapshot, and log damaged ones."""
        self._record = read_newest(self.path)
        recorded = [] if self._record is None else [self._record.file]
        # Count the results too: their order depends on their serials, and the last job may have been deleted.
        known = chain(snapshot_files(self.path), recorded, skipped_files(self.path), *self._results.by_job().values())
        self._serial = max(map(serial_of, known), default=0)
        if self._record is not None:
            self._serial = max(self._serial, self._record.saving, *self._record.abandoned)
        files = usable_files(self._record, snapshot_files(self.path))
        if not files:
            return None
        # Use only the newest tag: an earlier job's snapshots remain if the server died before removing them.
        self.tag = tag_of(files[-1])
        files = [file for file in files if tag_of(file) == self.tag]
        damaged = self.damaged
        while files:
            try:
                snapshot, fault = read_snapshot(files[-1])
            except UnreadableFile:
                raise
            except StateError as error:
                raise StateError(f"{error}\n{_HOW_TO_ABANDON}") from None
            if snapshot is not None:
                # Lost parameters and a damaged log must be found before any file here changes.
                if snapshot.engine is None:
                    check_fresh_start(self.path, self.tag, damaged)
                try:
                    reach(snapshot.version, segments(self.path, self.tag))
                except StateError as error:
                    # The log may be intact, with a damaged snapshot causing the gap before it.
                    raise StateError("\n".join([str(error), *damaged.values()])) from None
                for reason in damaged.values():
                    log.error("%s; continuing from the one before it", reason)
                self.intact = files
                self.versions[files[-1]] = snapshot.version
                self.checks.note_good(files[-1])
                self.job_id = snapshot.job_id
                log.info("found %s of version %d", files[-1], snapshot.version)
                return snapshot
            damaged[files.pop()] = fault
        raise StateError(
            f"state directory {self.path}: every snapshot is damaged; {_HOW_TO_ABANDON}\n  "
            + "\n  ".join(damaged.values())
        )

    def begin(self, snapshot: Snapshot) -> Saved:
        """Write the first snapshot of a job. Earlier files never count as part of it, even if the job id is the same.

        Raises:
            StateError: see `save`.
        """
        self._archive_before(snapshot)
        return self._save(snapshot, self.next_tag(snapshot.job_id))

    def next_tag(self, job_id: str) -> str:
        """Return the tag that the files of a job get if it is the next to begin."""
        return _new_tag(job_id, self.salt, self.tag)

    def stage(self, snapshot: Snapshot, coordinator_tag: str, common: int | None) -> None:
        """Prepare `begin` on a follower: write the snapshot, but leave the current job in place until `settle_staged`.

        Args:
            coordinator_tag: the coordinator's `next_tag`.
            common: see `archive`.

        Raises:
            StateError: if it cannot be written.
        """
        self.settle_staged("")
        self._archive_before(snapshot, common)
        with self._folder.writing, self._folder.partial_file() as partial:
            sha256 = self._write_partial(snapshot).sha256
            disk.replace(partial, self.path / f"staged-{coordinator_tag}-{sha256}")
            self._folder.sync()

    def settle_staged(self, coordinator_tag: str) -> None:
        """Begin the staged job if the coordinator has this tag, and so has accepted it. Otherwise, discard it.

        Raises:
            StateError: if that fails. The call can be repeated.
        """
        with self._folder.writing, as_state_error(self.path):
            for staged in [*self.path.glob("staged-*")]:
                if tag_of(staged) != coordinator_tag:
                    staged.unlink()
                else:
                    metadata = read_metadata(staged)
                    self._set_aside()
                    file = self._next_file(self.next_tag(metadata["job_id"]), staged.name.split("-")[2])
                    disk.replace(staged, file)
                    self.job_id = metadata["job_id"]
                    self.tag = tag_of(file)
                    self.intact = [file]
                    self.versions = {file: metadata["engine"]["version"] if metadata["engine"] else 0}
                    self._folder.sync()
                    self._record_newest()
                    self._remove_others()
                    remove_segments(self.path)

    def write_pending(self, snapshot: Snapshot, is_cancelled: Callable[[], bool]) -> Written:
        """Do the slow part of `save` now: write the snapshot under a name that no restart reads.

        Pass the result to `save`, or call `discard_pending`. The snapshot's tables are released in any case.

        Args:
            is_cancelled: called between blocks, in the calling thread.

        Raises:
            Unreachable: if it is cancelled. For the other errors, see `save`.
        """
        try:
            with self._folder.writing:
                written = self._write_partial(snapshot, is_cancelled)
                self._has_pending_file = True
                return written
        finally:
            snapshot.release()

    def discard_pending(self) -> None:
        """Remove the file of `write_pending`, if it exists. If that fails, the next snapshot replaces the file."""
        with self._folder.writing, suppress(OSError):
            self._has_pending_file = False
            (self.path / PARTIAL_FILE).unlink(missing_ok=True)

    def _write_partial(self, snapshot: Snapshot, is_cancelled: Callable[[], bool] = lambda: False) -> Written:
        def pieces() -> Iterator[memoryview]:
            for piece in snapshot.pieces(theta_sha256):
                if is_cancelled():
                    raise Unreachable("the snapshot was cancelled, because another server cannot complete it")
                yield piece

        theta_sha256 = snapshot.dense_sha256
        with self._folder.partial_file() as partial:
            return Written(self._folder.write_synced(partial, pieces()), theta_sha256)

    def save(self, snapshot: Snapshot, common: int | None = None, written: Written | None = None) -> Saved:
        """Write a snapshot, which is durable once this returns. Without `common`, only one older snapshot stays.

        Args:
            common: on a follower, the newest version that all servers have. The snapshots up to this version stay
                until `confirm`, because the coordinator may never write its part of the new one.
            written: the result of `write_pending` for this snapshot, which then only gets its name.

        Raises:
            StateError: if it cannot be written. Earlier snapshots stay.
            JobError: see `Snapshot.pieces`.
        """
        tag = self.tag if snapshot.job_id == self.job_id else self.next_tag(snapshot.job_id)
        return self._save(snapshot, tag, common, written)

    def _save(self, snapshot: Snapshot, tag: str, common: int | None = None, written: Written | None = None) -> Saved:
        with self._folder.writing:
            sha256, theta = written or self._write_partial(snapshot)
            self._has_pending_file = False
            with self._folder.partial_file() as partial:
                self._set_aside()
                file = self._next_file(tag, sha256)
                disk.replace(partial, file)
                try:
                    self._folder.sync()
                except OSError:
                    # Otherwise, a restart would continue from a snapshot that was reported as not written.
                    if tag != self.tag:
                        self._in_doubt.add(file)
                    self._undo_save(file)
                    raise
            self.job_id = snapshot.job_id
            self.tag = tag
            older = [path for path in self.intact if tag_of(path) == tag and path not in self.checks.faults]
            older = older[1 - KEPT_SNAPSHOTS :] if common is None else self._one_per_version(older, common)
            self.intact = [*older, file]
            self.versions = {path: version for path, version in self.versions.items() if path in self.intact}
            self.versions[file] = snapshot.version
            self.checks.note_good(file)
            if common is None:
                self._record_newest()
            elif not self.has_lost_snapshot:
                # The coordinator may complete this snapshot without ever confirming it, so it must not go missing.
                self._record_newest(self.confirmed_version)
            self._remove_others()
            self.erase_secret(snapshot)
        return Saved(file, snapshot.version, theta)

    def _undo_save(self, file: Path) -> None:
        file.unlink(missing_ok=True)
        self._folder.sync()
        self._in_doubt.discard(file)

    @property
    def is_in_doubt(self) -> bool:
        """Whether a restart might find a job that `begin` has refused, because the disk failed to remove it."""
        return bool(self._in_doubt)

    def remove_refused(self) -> None:
        """Try again to remove the job that `is_in_doubt`, if any; raise `StateError` if that fails."""
        for file in sorted(self._in_doubt):
            with self._folder.writing, as_state_error(self.path):
                self._undo_save(file)

    def confirm(self) -> None:
        """Remove the extra snapshots that `save` has kept, now that all servers have the newest one."""
        with self._folder.writing:
            self.intact = self.intact[-KEPT_SNAPSHOTS:]
            self._record_newest()
            self._remove_others()

    def _record_newest(self, confirmed_version: int | None = None) -> None:
        """Record the newest snapshot, and the version that all servers have saved, by default that of the snapshot."""
        if not self.intact:
            return
        abandoned = self._record.abandoned if self._record else (0, 0)
        version = self.versions[self.intact[-1]] if confirmed_version is None else confirmed_version
        self._record = Newest(self.intact[-1], version, abandoned=abandoned)
        # The snapshot counts as saved even if this fails. A record that is behind does no harm.
        with suppress(OSError):
            write_newest(self._record)
            self._folder.sync()

    def _remove_record(self) -> None:
        """Remove the record durably. Do this before removing its snapshot, which would otherwise count as missing."""
        remove_newest(self.path)
        self._record = None
        self._folder.sync()

    @property
    def job_record(self) -> Newest | None:
        """The record, unless it belongs to an earlier job."""
        return self._record if self._record is not None and tag_of(self._record.file) == self.tag else None

    @property
    def confirmed_version(self) -> int:
        """The newest version of the job that all servers are known to have saved; 0 if there is none."""
        return 0 if self.job_record is None else self.job_record.version

    @property
    def saved_version(self) -> int:
        """A lower bound on the newest saved version. Only for a coordinator or a single server."""
        newest = self.newest_version
        record = self.job_record
        # Without a record of a damaged snapshot, assume that it has at least one more update than the one before it.
        known = [*self.intact, *([] if record is None else [record.file])]
        if newest is not None and self.damaged:
            # Assume the same if it followed an earlier fallback, because it may have held the only warning.
            follows_fallback = record is not None and record.abandoned[0] > serial_of(self.intact[-1])
            if follows_fallback or max(self.damaged) > max(known):
                newest += 1
        return max(self.confirmed_version, newest or 0)

    @property
    def has_lost_snapshot(self) -> bool:
        """Whether a snapshot of the job is damaged, or a fallback has set aside the one of `confirmed_version`."""
        record = self.job_record
        if self.damaged or record is None:
            return bool(self.damaged)
        return self.versions.get(record.file, self.newest_version or 0) < record.version

    def set_aside(self) -> None:
        """Move the snapshots that were skipped out of the way. Do this before anything reuses their versions.

        Raises:
            OSError: if that fails.
        """
        with self._folder.writing:
            self._set_aside()

    def _set_aside(self) -> None:
        # An older file is obsolete. A newer one is damaged, was skipped, or was put back while this server ran.
        files = [file for file in snapshot_files(self.path) if not self.intact or file > self.intact[0]]
        if skipped := [file for file in files if file not in self.intact and file not in self._in_doubt]:
            record = self.job_record
            if not self.intact:
                self._remove_record()
            elif record is not None and record.file not in self.intact:
                # Keep the version, so that a restart before the next snapshot still knows of the fallback.
                self._change_record(record._replace(file=self.intact[-1]))
            move_aside(self.path, self.job_id, skipped)
        self.damaged = {}
        self._abandon_missing()

    def record_continuation(self) -> None:
        """Record the snapshot from which the job continues, which the last server may have died before recording."""
        if self.intact and not self.damaged and (self._record is None or self.intact[-1] > self._record.file):
            self._record_newest()
        self._abandon_missing()

    def _abandon_missing(self) -> None:
        """Record that the later snapshots that are missing now must be ignored if they come back. Raises `OSError`."""
        if (record := self._record) is None:
            return
        # The record has room for one range, so files of the previous range must leave now.
        if returned := [*filter(record.has_abandoned, snapshot_files(self.path))]:
            move_aside(self.path, self.job_id, returned)
        last = max(map(serial_of, [record.file, *snapshot_files(self.path)]))
        if last < self._serial:
            self._change_record(record._replace(abandoned=(last + 1, self._serial)))

    def _change_record(self, record: Newest) -> None:
        if record != self._record:
            write_newest(record)
            self._folder.sync()
            self._record = record

    def _one_per_version(self, files: Iterable[Path], until: int) -> list[Path]:
        """Return the last of the files for each version up to `until`."""
        by_version = {self.versions.get(file, until + 1): file for file in files}
        return [file for version, file in by_version.items() if version <= until]

    def _next_file(self, tag: str, sha256: str) -> Path:
        # Never reuse a serial: after a failed sync, a file with this number may remain.
        self._serial += 1
        record = self._record or empty_record(self.path)
        self._change_record(record._replace(saving=self._serial))
        return self.path / f"{self._serial:010d}-{tag}-{sha256}.safetensors"

    def clear(self, common: int | None = None) -> None:
        """Remove the last job's snapshots, so that they are not attributed to a new job that saves none.

        For `common`, see `archive`.

        Raises:
            StateError: if a snapshot could reappear after a crash.
        """
        self.archive(common)
        with self._folder.writing, as_state_error(self.path):
            self._set_aside()
            self._remove_record()
        self._remove(lambda _file: True)

    def _archive_before(self, snapshot: Snapshot, common: int | None = None) -> None:
        """Keep the current job's result, unless this snapshot continues that job."""
        if snapshot.job_id != self.job_id or snapshot.parameters is None:
            self.archive(common)

    def check_result(self, common: int | None = None, trusts_disk: bool = False) -> int | None:
        """Check the snapshot that `archive` would keep. Return its version if it has to be saved again, or else None.

        For `trusts_disk`, see `FileChecks.check`.
        """
        with self._folder.writing:
            file = self._result_file(common)
            return None if file is None or self.checks.check(file, trusts_disk) else self.versions.get(file)

    def _result_file(self, common: int | None) -> Path | None:
        files = self.intact if common is None else self._one_per_version(self.intact, common)
        return files[-1] if files else None

    def archive(self, common: int | None = None) -> None:
        """Keep the last parameters of the job that is being replaced. This deletes nothing.

        Args:
            common: on a follower, the newest version that all servers have. A part of a later one would be useless.

        Raises:
            StateError: if they cannot be kept, or have failed `check_result`.
        """
        with self._folder.writing:
            newest = self._result_file(common)
            # A job without updates can start again, unless that would undo a `set`.
            if newest is None or not (self.versions.get(newest) or _has_changes(newest)):
                return
            if fault := self.checks.faults.get(newest):
                raise StateError(
                    f"{fault}, and the next job would delete the one before it. Put the file back, continue that job "
                    f"with `paramserver resume {self.job_id}`, or give it up with `paramserver delete {self.job_id}`"
                )
            self._results.add(newest, self.job_id)
            log.info(
                "the saved result of the previous job (%s) is now in %s", self.job_id, self._results.path / newest.name
            )

    def remove_job(self, job_id: str) -> None:
        """Remove all snapshots and the log of a job durably. If it is the last job, nothing may be saving it.

        Raises:
            StateError: if that fails.
        """
        with self._folder.writing, as_state_error(self.path):
            self._results.remove(job_id)
            remove_skipped(self.path, job_id)
            if job_id == self.job_id:
                self._remove_record()
                self.intact = []
            # Remove every file that the last job does not own, because a crash may have left some of this job.
            kept_tag = self.tag if self.intact else ""
            # The newest snapshot goes last. After a crash, an older one would make the job train again.
            for file in snapshot_files(self.path):
                if tag_of(file) != kept_tag:
                    file.unlink()
            remove_segments(self.path, except_tag=kept_tag)
            if not self._has_pending_file:
                (self.path / PARTIAL_FILE).unlink(missing_ok=True)
            self._folder.sync()

    def continue_from(self, beginning: Snapshot, version: int | None) -> None:
        """Remove the snapshots after `version`, whose version numbers will be reused. For None, remove all snapshots.

        The next segment of the write-ahead log invalidates the logged gradients after `version`. Skipped files stay.

        Args:
            beginning: the first snapshot of the job, which is saved if `version` is None.

        Raises:
            StateError: if a snapshot could reappear after a crash.
        """
        if version is not None:
            later = [file for file in self.intact if self.versions.get(file, version) > version]
            kept = [file for file in self.intact if file not in later]
            if kept and self._record is not None and self._record.file in later:
                with self._folder.writing, as_state_error(self.path):
                    self._change_record(self._record._replace(file=kept[-1]))
            self._remove(lambda file: file in later)
            with self._folder.writing, as_state_error(self.path):
                self.record_continuation()
            return
        if beginning.job_id != self.job_id:
            self.archive()
        self._save(beginning, self.next_tag(beginning.job_id))
        with as_state_error(self.path):
            remove_segments(self.path)
            self._folder.sync()

    def _remove(self, is_obsolete: Callable[[Path], bool]) -> None:
        """Remove snapshots durably."""
        with self._folder.writing, as_state_error(self.path):
            self.intact = [file for file in self.intact if not is_obsolete(file)]
            for file in filter(is_obsolete, snapshot_files(self.path)):
                file.unlink()
            self._folder.sync()

    def has_snapshot(self, version: int) -> bool:
        """Return whether the current job has a snapshot of this version."""
        return any(self.versions.get(file) == version for file in self.intact)

    @property
    def oldest_version(self) -> int | None:
        """The version of the oldest snapshot; None if it is unknown."""
        versions = [self.versions.get(file) for file in self.intact]
        return None if not versions or None in versions else min(v for v in versions if v is not None)

    @property
    def newest_file(self) -> Path | None:
        """The newest snapshot that is not known to be damaged; None if there is none."""
        return self.intact[-1] if self.intact else None

    @property
    def newest_version(self) -> int | None:
        """The version of the newest snapshot; None if there is none or its version is unknown."""
        return self.versions.get(self.intact[-1]) if self.intact else None

    def erase_secret(self, newest: Snapshot) -> None:
        """Remove the earlier snapshots of a private job that is done, because they hold the secret of its noise."""
        if not newest.erases_secret:
            return
        try:
            self._set_aside()
            del self.intact[:-1]
            remove_skipped(self.path, newest.job_id)
            archived = [file for file, metadata in self._results.headers() if metadata["job_id"] == newest.job_id]
            for file in [*snapshot_files(self.path), *archived]:
                if file.name != self.intact[0].name:
                    file.unlink()
            self._folder.sync()
        except (OSError, StateError) as error:
            log.warning("%s may still hold the secret of job %s: %s", self.path, newest.job_id, error)

    def _remove_others(self) -> None:
        # Leftover files do no harm: the next save tries again, and a restart uses the newest.
        with suppress(OSError):
            for file in snapshot_files(self.path):
                if file not in self.intact:
                    with suppress(OSError):
                        file.unlink()


def _has_changes(file: Path) -> bool:
    """Return whether a client had changed the settings of a snapshot's job; False if the file is damaged or gone."""
    with unless_removed():
        return bool((metadata_unless_damaged(file) or {}).get("changes"))
    return False


def _new_tag(job_id: str, salt: int, before: str = "") -> str:
    tag = hashlib.sha256(f"{salt} {before} {job_id}".encode()).hexdigest()[:8]
    # Never reuse the previous tag: a member could craft a colliding job id to inherit the previous job's log.
    return tag if tag != before else _new_tag(job_id, salt + 1, before)
