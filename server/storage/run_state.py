"""The state of all servers of a run in one folder, which can be read even while they train.

For one server the folder is its state directory. For several, it holds theirs as `server-0`, `server-1`, …
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import numpy as np

from paramserver.server.partition.store import Frozen
from paramserver.server.storage.snapshot import Snapshot, read_metadata
from paramserver.server.storage.state_directory import StateDirectory, folders_of, newest_state
from paramserver.system.disk import sync_folder
from paramserver.wire.errors import StateError
from paramserver.wire.tensors.embeddings import TableRows, concatenate_table_rows
from paramserver.wire.tensors.layout import Array

#: A server may replace its snapshots while they are read.
_ATTEMPTS = 5


def newest_snapshots(state: Path) -> list[Snapshot]:
    """Return the newest version that all servers have saved, one snapshot for each; empty if there is none.

    Raises:
        StateError: if a newer program has written a snapshot.
    """
    for _ in range(_ATTEMPTS):
        with suppress(OSError):
            if snapshots := newest_state(state, stored_partitions(state)):
                return snapshots
    return []


def stored_jobs(state: Path) -> list[tuple[str, int]]:
    """Return the job id and the finished steps of each snapshot in `state`, without reading its arrays."""
    return [(each["job_id"], each["engine"]["finished_steps"] if each["engine"] else 0) for each in _metadata(state)]


def stored_partitions(state: Path) -> int:
    """Return the number of servers whose state the folder holds, even if the directory of one is missing."""
    for about in _metadata(state):
        return int(about["job"].get("server", {}).get("partitions", 1))
    # The last server starts first, and so is the first to have a directory.
    numbers = (folder.name.removeprefix("server-") for folder in state.glob("server-*"))
    return 1 + max((int(number) for number in numbers if number.isdecimal()), default=0)


def _metadata(state: Path) -> Iterator[dict[str, Any]]:
    for file in (*state.glob("*.safetensors"), *state.glob("server-*/*.safetensors")):
        with suppress(StateError):
            yield read_metadata(file)


def replace_state(state: Path, snapshots: Sequence[Snapshot]) -> None:
    """Replace everything in the folder with one snapshot for each server, of which there may now be more or fewer.

    If the process is killed meanwhile, `repair_state` leaves either all of the old state or all of the new.

    Raises:
        StateError: if the snapshots cannot be written. The old state stays.
    """
    state, new, old = _names(state)
    try:
        repair_state(state)
        new.mkdir(mode=0o700)
        for folder, snapshot in zip(folders_of(new, len(snapshots)), snapshots, strict=True):
            with closing(StateDirectory(folder)) as directory:
                directory.begin(snapshot)
        state.rename(old)
        new.rename(state)
    except OSError as error:
        raise StateError(f"{state} cannot be replaced: {error.strerror}") from None
    finally:
        with suppress(OSError):
            repair_state(state)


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


def whole_theta(snapshots: Sequence[Snapshot], best: bool) -> dict[str, Array]:
    """Return θ by tensor name from `newest_snapshots`, as `Client.pull` does."""
    stored = [each.parameters for each in snapshots if each.parameters is not None]
    best = best and all(each.best is not None for each in stored)
    parts = [each.best if best and each.best else Frozen(0, each.theta, dict(each.tables)) for each in stored]
    theta = stored[0].layout.whole.views(np.concatenate([part.theta for part in parts]))
    for name in parts[0].tables:
        shares = [part.tables[name] for part in parts]
        theta |= (
            concatenate_table_rows([TableRows(each.keys, each.rows, each.touched) for each in shares])
            .in_order()
            .tensors(name)
        )
    return theta
