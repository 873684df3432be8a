"""Finds the versions of θ that a server can restore from its snapshots and its log. This module changes no file."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from paramserver.server.storage.fresh_start import check_fresh_start
from paramserver.server.storage.job_folder import JobFolder
from paramserver.server.storage.locked_folder import (
    LockedFolder,
    as_state_error,
)
from paramserver.server.storage.wal_reader import reach, segments
from paramserver.snapshots.files import (
    hash_if_large,
    read_snapshot,
    snapshot_files,
    stated_version,
    tag_of,
)
from paramserver.snapshots.newest import usable_files
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.errors import Unreachable, UnreadableFile
from paramserver.wire.job.states import Phase
from paramserver.wire.progress import observing

log = logging.getLogger(__name__)


class RestorableRange(NamedTuple):
    """A snapshot that can be restored, and the last version that replaying the write-ahead log reaches from it."""

    job_id: str
    #: Phase of the job in the snapshot, see `EngineState`.
    phase: Phase
    #: Version of θ in the snapshot.
    version: int
    #: The last version that the log reaches; without a log, the version of the snapshot.
    last: int


class Restorable:
    """Reads the snapshots of the current job, and tells its `JobFolder` which of them to skip."""

    def __init__(self, folder: LockedFolder, job: JobFolder) -> None:
        self._folder = folder
        self._job = job
        #: The cached result of `ranges`, and the files' names, sizes and times when it was computed.
        self._reaches: list[RestorableRange] = []
        self._listing: list[tuple[str, int, int]] | None = None
        #: Whether that result covers the older snapshots too.
        self._has_checked_all = False

    def check_ahead(self, is_cancelled: Callable[[], bool]) -> None:
        """Hash the snapshot from which the job is likely to continue, while another server is still starting.

        This changes nothing and raises nothing. It only speeds up `ranges` for a large file.

        Args:
            is_cancelled: called between blocks, in the calling thread.
        """

        def stop_if_cancelled(_progress: object) -> None:
            if is_cancelled():
                raise Unreachable("the server is shutting down")

        if (record := self._job.job_record) is not None:
            with suppress(OSError, Unreachable), observing(stop_if_cancelled):
                hash_if_large(record.file)

    def ranges(self, checks_all: bool = True) -> list[RestorableRange]:
        """Return the versions that can be restored, the newest snapshot first.

        Files are read one at a time. They are read again only if one of them has changed. So this finds a file that
        was put back or repaired, and undoes `skip_after`.

        Args:
            checks_all: if False, stop at the first undamaged snapshot that all servers are known to have saved. The
                older ones are needed only for a fallback, and reading them is slow.

        Raises:
            StateError: if a snapshot or an acknowledged gradient cannot be read, the newest snapshot is missing, or
                every snapshot with parameters is damaged.
        """
        with self._folder.writing, as_state_error(self._job.path):
            if not self._job.job_id and snapshot_files(self._job.path):
                # The server started without snapshots, and they have since been put back.
                self._job.load()
            files = [file for file in snapshot_files(self._job.path) if tag_of(file) == self._job.tag]
            files = usable_files(self._job.job_record, files)
            listing = [
                _fingerprint(file) for file in (*files, *(file for _, file in segments(self._job.path, self._job.tag)))
            ]
            if listing != self._listing or (checks_all and not self._has_checked_all):
                newest_first: list[RestorableRange] = []
                self._job.damaged = {}
                for file in reversed(files):
                    if checks_all or not self._note_if_older(file, newest_first):
                        self._add_restorable_range(file, newest_first)
                self._job.intact = [file for file in files if file not in self._job.damaged]
                self._reaches = newest_first
                self._listing = listing
                self._has_checked_all = checks_all
        if not self._reaches:
            # If no server has parameters, the job starts from scratch everywhere, which would delete the others' files.
            check_fresh_start(self._job.path, self._job.tag, self._job.damaged)
        return self._reaches

    def _note_if_older(self, file: Path, reaches: list[RestorableRange]) -> bool:
        """Return whether a snapshot is older than one of `reaches` that all servers have. Read only its header."""
        if not reaches or reaches[-1].version > self._job.confirmed_version:
            return False
        version = stated_version(file)
        if version is None or version > reaches[-1].version:
            # The header is damaged, which reading the whole file will report.
            return False
        self._job.versions[file] = version
        return True

    def _add_restorable_range(self, file: Path, reaches: list[RestorableRange]) -> None:
        # A separate function, so that each snapshot is freed before the next one is read.
        if (snapshot := self._read(file)) is None:
            return
        self._job.versions[file] = version = snapshot.version
        if snapshot.engine is not None:
            last = reach(version, segments(self._job.path, self._job.tag), is_newest=not reaches)
            reaches.append(RestorableRange(snapshot.job_id, snapshot.engine.phase, version, last))

    def _read(self, file: Path) -> Snapshot | None:
        """Return a snapshot of the job. If it is damaged, note that and return None. Raises as `read_snapshot`."""
        snapshot, fault = read_snapshot(file)
        if snapshot is None:
            log.error("%s", fault)
            self._job.damaged[file] = fault
            self._skip(lambda each: each == file)
        return snapshot

    def newest(self, until: int) -> Snapshot | None:
        """Return the newest undamaged snapshot up to a version of θ; None if there is none.

        Raises:
            StateError: if it cannot be read.
        """
        for file in reversed(self._job.intact):
            if self._job.versions.get(file, until) <= until:
                snapshot = self._read(file)
                if snapshot is not None and snapshot.engine is not None and snapshot.version <= until:
                    return snapshot
        return None

    def skip_after(self, version: int) -> None:
        """Fall back to a version although a later one was saved. Later snapshots stay until `JobFolder.set_aside`."""
        self._skip(lambda file: self._job.versions.get(file, version) > version)

    def _skip(self, is_skipped: Callable[[Path], bool]) -> None:
        self._job.intact = [file for file in self._job.intact if not is_skipped(file)]
        self._listing = None

    def return_to_best(self, version: int, best: int) -> None:
        """Skip the snapshots after the last one that leads to `version`, and whose best θ has the version `best`.

        The log has no validations. So a later snapshot, which the coordinator never wrote, may have another best θ.

        Raises:
            StateError: if a snapshot or the log cannot be read.
        """
        matching = next((file for file in reversed(self._job.intact) if self._leads_to(file, version, best)), None)
        if matching is not None and matching != self._job.intact[-1]:
            self._skip(lambda file: file > matching)

    def _leads_to(self, file: Path, version: int, best: int) -> bool:
        snapshot = self._read(file)
        if snapshot is None or snapshot.parameters is None:
            return False
        bests = [each.version for each in (snapshot.parameters.best, snapshot.parameters.former_best) if each]
        last = reach(snapshot.version, segments(self._job.path, self._job.tag), is_newest=False)
        return best in bests and snapshot.version <= version <= last


def _fingerprint(file: Path) -> tuple[str, int, int]:
    try:
        stat = file.stat()
    except OSError as error:
        raise UnreadableFile.of(file, error) from None
    return file.name, stat.st_size, stat.st_mtime_ns
