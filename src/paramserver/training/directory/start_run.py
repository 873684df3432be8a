"""The run directory that `task.start` names: its last snapshot, and its version in the identity of a new run."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from paramserver.models.files.saved_files import THETA_FILE
from paramserver.models.loading.access import Access
from paramserver.models.loading.error_text import safe_error_text
from paramserver.models.loading.file_versions import data_version
from paramserver.snapshots.files import newest_snapshots, stored_jobs, stored_partitions
from paramserver.snapshots.parameters import Contents, Parameters, as_contents
from paramserver.snapshots.snapshot import Snapshot
from paramserver.training.directory.files import RESULT_FILE, STATE_FOLDER, result_entry
from paramserver.training.directory.run_origin import ORIGIN_FILE, read_origin
from paramserver.wire.errors import RequestError, StateError
from paramserver.wire.job.schema import Job
from paramserver.wire.limits import MAX_COUNT
from paramserver.wire.tensors.layout import Array
from paramserver.wire.tensors.partitions import partition_layouts

#: The version that is recorded for `state` if the earlier run has no snapshots.
NO_SNAPSHOT = "none"


def start_run(job: Job, access: Access) -> Path | None:
    """Return the run directory that a job starts from; None if it starts from anything else."""
    path = _start_path(job, access)
    return path if path is not None and os.path.lexists(path / ORIGIN_FILE) else None


def start_versions(job: Job, access: Access) -> dict[str, str]:
    """Return the versions of the parameters and the snapshots that a job starts from, by the names of their files."""
    name = str(job.task.start)
    if (path := _start_path(job, access)) is None:
        return {}
    if not os.path.isdir(path):
        return {name: data_version(name, access)}
    theta = f"{name}/{THETA_FILE}"
    if not (version := data_version(theta, access)):
        return {}
    stored = stored_jobs(path / STATE_FOLDER)
    return {theta: version, f"{name}/{STATE_FOLDER}": "{}-{}".format(*max(stored)) if stored else NO_SNAPSHOT}


def _start_path(job: Job, access: Access) -> Path | None:
    """Return the file or folder that `task.start` names; None if there is none. Workers report that error."""
    name = job.task.start
    if name and isinstance(name, str) and name not in access.objects:
        with suppress(RequestError):
            path = access.data_path(name)
            return path if os.path.exists(path) else None
    return None


def read_last_snapshot(run: Path, name: str, access: Access) -> list[Snapshot]:
    """Return the snapshot of each server from the step at which a run got its result. `name` is for messages.

    Somebody else may have written the directory. Large arrays are views of its files.

    Raises:
        StateError: with the reason, if there is no such snapshot.
    """
    try:
        snapshots = _read_snapshots(run, access)
        job_id = read_origin(run).job_id
    except Exception as error:
        # Catch everything: the headers are untrusted JSON, so any value can have any type.
        raise StateError(f"the snapshot in {name} cannot be read: {safe_error_text(error)}") from None
    if not snapshots:
        raise StateError(f"{name} has no snapshot")
    if snapshots[0].job_id != job_id:
        raise StateError(f"the snapshot in {name} belongs to another job")
    if result_entry(run, "status") not in ("done", "stopped"):
        raise StateError(f"the run in {name} is unfinished")
    if (step := snapshots[0].finished_steps) != result_entry(run, "steps"):
        raise StateError(f"the last snapshot in {name} is from step {step}, not from the run's last step")
    return snapshots


def _read_snapshots(run: Path, access: Access) -> list[Snapshot]:
    state = run / STATE_FOLDER
    files = [*state.glob("*.safetensors"), *state.glob("server-*/*.safetensors")]
    for file in (run / ORIGIN_FILE, run / RESULT_FILE, *files):
        # Check access to each file separately, because it may be a symlink to somewhere else.
        access.data_path(str(file.absolute()))
    if stored_partitions(state) > len(files):
        return []
    snapshots = newest_snapshots(state)
    if snapshots and not _fit_together(snapshots):
        raise StateError("its arrays do not fit together")
    return snapshots


def _fit_together(snapshots: Sequence[Snapshot]) -> bool:
    """Return whether the snapshots make up one θ, with the same arrays of state on all servers."""
    parts = [each.parameters for each in snapshots if each.parameters is not None]
    first = parts[0]
    layouts = partition_layouts(first.layout.whole, snapshots[0].job)
    return (
        0 <= first.earlier_updates <= MAX_COUNT - snapshots[0].version
        and [part.layout.tensors for part in parts] == [layout.tensors for layout in layouts]
        and all(_is_like(part, first) for part in parts)
    )


def _is_like(part: Parameters, first: Parameters) -> bool:
    names = first.optimizer_state.keys()
    tables = {name: as_contents(table) for name, table in first.tables.items()}
    return (
        _shapes(part.optimizer_state) == dict.fromkeys(names, (part.layout.size,))
        and part.tables.keys() == first.tables.keys()
        and all(
            _has_columns(as_contents(part.tables[name]), each.table.dim, each.state) for name, each in tables.items()
        )
    )


def _has_columns(contents: Contents, dim: int, names: Iterable[str]) -> bool:
    rows = contents.keys.size
    return (
        contents.keys.shape == (rows,)
        and (contents.touched is None or contents.touched.shape == (rows,))
        and _shapes(contents.state) == dict.fromkeys(names, (rows, dim))
    )


def _shapes(arrays: Mapping[str, Array]) -> dict[str, tuple[int, ...]]:
    return {name: values.shape for name, values in arrays.items()}
