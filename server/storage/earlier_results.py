"""The folder `finished/` of a state directory, which has the last snapshots of earlier jobs."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from paramserver.server.storage.locked_folder import DISK_FAULTS, LockedFolder, as_state_error
from paramserver.snapshots.files import (
    FINISHED_FOLDER,
    metadata_unless_damaged,
    read_snapshot,
    snapshot_files,
    unless_removed,
)
from paramserver.snapshots.snapshot import Snapshot
from paramserver.system import disk
from paramserver.system.mapped_files import content_of
from paramserver.wire.errors import StateError

log = logging.getLogger(__name__)

#: A job that was continued has ended several times. This many of its results stay.
_KEPT_PER_JOB = 2


class EarlierResults:
    """Adds, reads and removes the files."""

    def __init__(self, folder: LockedFolder) -> None:
        self._folder = folder
        self.path = folder.path / FINISHED_FOLDER
        #: The file and the job of each snapshot that was added or read, by its name. Several threads change it.
        self._known: dict[str, tuple[Path, str]] = {}

    def add(self, file: Path, job_id: str) -> None:
        """Keep a snapshot durably. The caller holds `LockedFolder.writing`.

        Raises:
            StateError: if that fails.
        """
        try:
            self.path.mkdir(mode=0o700, exist_ok=True)
            self._link_or_copy(file, self.path / file.name)
            disk.sync_folder(self.path)
            self._folder.sync()
        except OSError as error:
            raise StateError(f"cannot keep the last job's result {file} in {self.path}: {error.strerror}") from None
        self._known[file.name] = self.path / file.name, job_id

    def files_of(self, job_id: str) -> list[Path]:
        """Return the files of a job that this process has seen, without reading the folder."""
        return [file for file, owner in [*self._known.values()] if owner == job_id]

    def _link_or_copy(self, file: Path, target: Path) -> None:
        # Do not move the file, because it must stay in place until the new job has a snapshot.
        try:
            target.hardlink_to(file)
        except FileExistsError:
            # An earlier attempt to begin a job has failed.
            pass
        except OSError as error:
            if error.errno in DISK_FAULTS:
                raise
            content = memoryview(content_of(file))
            with self._folder.partial_file() as partial:
                self._folder.write_synced(partial, [content])
                disk.replace(partial, target)

    def by_job(self) -> dict[str, list[Path]]:
        """Return the last snapshots of earlier jobs by their ids, the oldest first.

        A damaged file is listed under its own name.

        Raises:
            StateError: if a file or their folder cannot be read.
        """
        results = dict[str, list[Path]]()
        for file in self._files():
            with unless_removed():
                if file.name not in self._known and (metadata := metadata_unless_damaged(file)):
                    self._known[file.name] = file, metadata["job_id"]
                _, job_id = self._known.get(file.name, (file, file.name))
                results[job_id] = [*results.pop(job_id, ()), file]
        return results

    def _files(self) -> list[Path]:
        with as_state_error(self.path), suppress(FileNotFoundError):
            return snapshot_files(self.path)
        return []

    def remove_old(self, retention_by_job: Mapping[str, bool]) -> None:
        """Remove the jobs that are marked as not retained, and the outdated results of the others. Errors are ignored.

        This does not read the folder, so that many results do not slow down the start of a job.
        """
        counts = Counter[str]()
        for name, (file, job_id) in sorted(self._known.copy().items(), reverse=True):
            counts[job_id] += 1
            if counts[job_id] > _KEPT_PER_JOB or not retention_by_job.get(job_id, True):
                with suppress(OSError):
                    file.unlink(missing_ok=True)
                    self._known.pop(name, None)

    def headers(self) -> Iterator[tuple[Path, dict[str, Any]]]:
        """Yield the last snapshot of each earlier job, the oldest first, with the result of `read_metadata`.

        Raises:
            StateError: see `by_job`.
        """
        for file in self._files():
            if metadata := metadata_unless_damaged(file):
                yield file, metadata
            else:
                log.warning("snapshot %s is damaged", file)

    def remove(self, job_id: str) -> None:
        """Remove the last snapshots of an earlier job durably.

        Raises:
            StateError: if that fails.
        """
        with as_state_error(self.path):
            if files := self.by_job().get(job_id):
                for file in files:
                    file.unlink()
                    self._known.pop(file.name, None)
                disk.sync_folder(self.path)

    def read(self, job_id: str) -> Snapshot | None:
        """Return the last snapshot of an earlier job; None if there is none, or it is damaged.

        Raises:
            StateError: if it cannot be read, or has another format.
        """
        # Try the newest file first: a resumed job can have finished several times.
        files = self.by_job().get(job_id, [])
        for snapshot, fault in map(read_snapshot, reversed(files)):
            if snapshot is not None:
                return snapshot
            log.error("%s", fault)
        return None
