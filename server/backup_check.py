"""Finds out what a backup lacks, by reading it as its servers would. This changes no file."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path

from paramserver.server.jobs.job_list import JobList
from paramserver.server.resize import common_version
from paramserver.server.storage.file_checks import fault_of
from paramserver.server.storage.job_files import JobFiles
from paramserver.server.storage.job_records import JobRecord, JobRecords
from paramserver.server.storage.key_list import read_keys
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.errors import Busy, StateError
from paramserver.wire.security.backup_key import KEYS_FILE, NAMED_KEYS_FILE
from paramserver.wire.versions import MARKER_FILE


def state_folders(backup: Path) -> list[Path]:
    """Return the state directories in a backup.

    Raises:
        StateError: if one is missing.
    """
    numbers = [folder.name.removeprefix("server-") for folder in backup.glob("server-*")]
    count = 1 + max((int(number) for number in numbers if number.isdecimal()), default=0)
    folders = [backup / f"server-{number}" for number in range(count)] if numbers else [backup]
    for folder in folders:
        if not (folder / MARKER_FILE).is_file():
            raise StateError(f"{folder} has no {MARKER_FILE}: name a complete folder from `paramserver backup`")
    return folders


def find_gaps(backup: Path) -> list[str]:
    """Describe each job or key that could not be restored from a backup as it was saved. Paths are relative to it."""
    gaps: list[str] = []
    try:
        with ExitStack() as stack:
            # The log would repeat the gaps, and name damaged files that no job needs.
            storage_log = logging.getLogger("paramserver.server.storage")
            stack.callback(storage_log.setLevel, storage_log.level)
            storage_log.setLevel(logging.CRITICAL)
            folders = state_folders(backup)
            directories = [stack.enter_context(closing(StateDirectory(each, read_only=True))) for each in folders]
            gaps.extend(_gaps(directories))
    except StateError as error:
        gaps.append(f"the state of a server: {error}")
    return [gap.replace(f"{backup}/", "").replace(str(backup), ".") for gap in gaps]


def _gaps(directories: Sequence[StateDirectory]) -> Iterator[str]:
    first = directories[0]
    current = first.pop_newest()
    job_list = JobList(first, current)
    results = [directory.results.by_job() for directory in directories]
    for record in job_list.records:
        faults = []
        if record.has_result and record.end is not None:
            # Only the coordinator is sure to have a snapshot of a job without updates.
            for directory, files in [*zip(directories, results, strict=True)][: None if record.has_trained else 1]:
                last = files.get(record.job_id, [None])[-1]
                faults.append(f"{directory.results.path} has no snapshot of it" if last is None else fault_of(last))
        if record.waiting or record.job_id == job_list.current_id:
            faults.append(_why_cannot_continue(record, directories, current))
        if fault := "; ".join(filter(None, faults)):
            advice = "" if record.end is None else ". If no copy exists, remove the job with `paramserver delete`"
            yield f"job {record.name}: {fault}{advice}"
    for by_job in results:
        for file in (files[-1] for name, files in by_job.items() if name == files[-1].name):
            yield f"a result whose job cannot be told: {fault_of(file)}. If no copy exists, remove it from the server"
    for name in (KEYS_FILE, NAMED_KEYS_FILE):
        try:
            read_keys(first.path / name)
        except StateError as error:
            yield f"the named keys: {error}"


def _why_cannot_continue(record: JobRecord, directories: Sequence[StateDirectory], current: Snapshot | None) -> str:
    """Return what a waiting job or the current one lacks; usually empty."""
    first = directories[0]
    try:
        if record.waiting:
            job = JobRecords(first).read_snapshots(record.waiting)[0].job
        else:
            assert current is not None
            job = current.job
            version = common_version(directories, current) or 0
            if version < first.snapshots.saved_version:
                damaged = (fault for each in directories for fault in each.snapshots.damaged.values())
                return "; ".join([f"its updates after version {version} are lost", *damaged])
    except (StateError, Busy) as error:
        return str(error)
    archive = JobFiles(first.path).path(record.key, record.job_id)
    return f"its files, {archive}, are missing" if job.project and not archive.exists() else ""
