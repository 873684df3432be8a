"""Replaces the state of all servers of a run at once.

For one server the folder is its state directory. For several, it holds theirs as `server-0`, `server-1`, …
"""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path

from paramserver.server.storage.job_records import JobRecord, JobRecords
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.snapshots.files import (
    folders_of,
)
from paramserver.snapshots.snapshot import Snapshot
from paramserver.system.disk import sync_folder
from paramserver.wire.errors import StateError
from paramserver.wire.security.named_keys import ROOT


def replace_state(state: Path, snapshots: Sequence[Snapshot], name: str = "") -> None:
    """Replace everything in the folder with one snapshot for each server, of which there may now be more or fewer.

    If the process is killed meanwhile, `repair_state` leaves either all of the old state or all of the new.
    For `name`, see `write_name`.

    Raises:
        StateError: if the snapshots cannot be written. The old state stays.
    """
    state, new, old = _names(state)
    try:
        repair_state(state)
        new.mkdir(mode=0o700)
        for folder, snapshot in zip(folders_of(new, len(snapshots)), snapshots, strict=True):
            with closing(StateDirectory(folder)) as directory:
                directory.snapshots.begin(snapshot)
                if snapshot is snapshots[0]:
                    write_name(directory, snapshot, name)
        state.rename(old)
        new.rename(state)
    except OSError as error:
        raise StateError(f"{state} cannot be replaced: {error.strerror}") from None
    finally:
        with suppress(OSError):
            repair_state(state)


def write_name(directory: StateDirectory, snapshot: Snapshot, name: str) -> None:
    """Save a program's job name beside the coordinator's snapshot, which lacks it. Ranks find their job by name."""
    if name and snapshot.job.program is not None:
        record = JobRecord(job_id=snapshot.job_id, name=name, key=ROOT, model=snapshot.job.task.use)
        JobRecords(directory).write([record])


def read_name(directory: StateDirectory) -> str:
    """Return the name of the last job in the coordinator's state directory; empty if it is not known."""
    records = JobRecords(directory).read()
    return records[-1].name if records else ""


def repair_state(state: Path) -> None:
    """Undo a `replace_state` that did not get to its last rename, and remove what any such call has left.

    Raises:
        OSError: if that fails.
    """
    state, new, old = _names(state)
    if old.exists():
        if not state.exists():
            old.rename(state)
        # The old state may go only when the renames are durable.
        sync_folder(state.parent)
    for folder in (new, old):
        shutil.rmtree(folder, ignore_errors=True)


def _names(state: Path) -> tuple[Path, Path, Path]:
    """Return the folder itself if `state` is a link, and its neighbours for the new and the old content."""
    state = state.resolve()
    return state, state.with_name(f".{state.name}.new"), state.with_name(f".{state.name}.old")
