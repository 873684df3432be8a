"""The folder `finished/` of a state directory, which has the last snapshots of earlier jobs."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from paramserver.server.storage.locked_folder import (
    DISK_FAULTS,
    LockedFolder,
    as_state_error,
)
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

    def __init__(self, folder: LockedFolder, kept_jobs: int) -> None:
        self._folder = folder
        self.path = folder.path / FINISHED_FOLDER
        self.kept_jobs = kept_jobs
        #: Whether the result of each job stays, see `Quotas`. Of all other jobs, the last `kept_jobs` stay.
        self.retention_by_job: Mapping[str, bool] = {}
        #: The job of each file that was read.
        self._finished_ids: dict[Path, str] = {}

    def add(self, file: Path) -> None:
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
        ids = {}
        results = dict[str, list[Path]]()
        for file in self._files():
            with unless_removed():
                if file in self._finished_ids:
                    ids[file] = self._finished_ids[file]
                elif metadata := metadata_unless_damaged(file):
                    ids[file] = metadata["job_id"]
                job_id = ids.get(file, file.name)
                results[job_id] = [*results.pop(job_id, ()), file]
        self._finished_ids = ids
        return results

    def _files(self) -> list[Path]:
        with as_state_error(self.path), suppress(FileNotFoundError):
            return snapshot_files(self.path)
        return []

    def remove_old(self) -> None:
        """Remove the results that are no longer retained; see `retention_by_job`. Disk errors are ignored."""
        try:
            results = self.by_job()
        except StateError:
            return
        others = [job_id for job_id in results if job_id not in self.retention_by_job][-self.kept_jobs :]
        for job_id, files in results.items():
            for file in files[:-_KEPT_PER_JOB] if self.retention_by_job.get(job_id, job_id in others) else files:
                with suppress(OSError):
                    file.unlink()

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
