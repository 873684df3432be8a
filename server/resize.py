"""Prepares the state of a local run for another number of servers, while none of them runs."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path

from paramserver.server.follower.command_runner import CommandRunner
from paramserver.server.jobs.durability.recovery import newest_common_version, read_version
from paramserver.server.storage.run_state import read_name, replace_state
from paramserver.server.storage.snapshot import check_partition
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.snapshots.files import folders_of, stored_partitions
from paramserver.snapshots.repartition import repartition
from paramserver.snapshots.snapshot import Snapshot, versions_compatible
from paramserver.wire.errors import StateError
from paramserver.wire.job.methods import Loader


def resize(state: Path, partitions: int, load: Loader) -> None:
    """Divide the job in `state` over `partitions` servers; see `run_state` for the folders.

    The new servers begin at the version at which the old ones would have continued, so no acknowledged gradient is
    lost. After an error, nothing has changed.

    Args:
        load: loads the user's methods, which a replay of the write-ahead log may need.

    Raises:
        StateError: if a server uses the state, a part of it is missing or damaged, or the new state cannot be written.
        JobError: if the job needs a single server.
    """
    if not state.exists() or (before := stored_partitions(state)) == partitions:
        return
    with ExitStack() as stack:
        directories = [stack.enter_context(closing(StateDirectory(folder))) for folder in folders_of(state, before)]
        snapshots = newest_common_state(directories, directories[0].pop_newest(), load)
        if snapshots and snapshots[0].version < directories[0].snapshots.saved_version:
            # Replacing the folders would delete the intact parts of the later version.
            raise StateError(
                f"{state} cannot be repartitioned, because part of its newest snapshot is damaged or missing; "
                f"nothing was deleted. Restore that file, or first continue the run with {before} servers"
            )
        divided = repartition(snapshots, partitions, state.parent) if snapshots else []
        replace_state(state, divided, read_name(directories[0]))


def check_parts(state: Path) -> None:
    """Raise `StateError` if several servers have saved a job in `state`, and could not restore it."""
    if not state.exists() or (partitions := stored_partitions(state)) == 1:
        return
    with ExitStack() as stack:
        folders = folders_of(state, partitions)
        directories = [stack.enter_context(closing(StateDirectory(folder, read_only=True))) for folder in folders]
        common_version(directories, directories[0].pop_newest())


def newest_common_state(directories: Sequence[StateDirectory], newest: Snapshot | None, load: Loader) -> list[Snapshot]:
    """Return the newest version that all servers can restore; empty if the job has saved no parameters yet.

    Args:
        newest: `StateDirectory.pop_newest` of the coordinator.

    Raises:
        StateError: if the servers have no version in common.
    """
    if (version := common_version(directories, newest)) is None:
        return []
    first = read_version(directories[0], version, load)
    snapshots = [first]
    assert first.engine is not None
    for partition, directory in enumerate(directories[1:], start=1):
        if (saved := directory.restorable.newest(version)) is not None and _is_complete(saved, first):
            # Use the file as it is, because restoring it would load its tables into memory.
            check_partition(saved, first.job, partition)
            snapshots.append(saved)
            continue
        follower = CommandRunner(first.job_id, first.job, {}, partition, lambda _: None, lambda *_: None, 0)
        follower.restore_version(directory, version, first.engine.total_steps)
        snapshots.append(follower.snapshot())
    return snapshots


def common_version(directories: Sequence[StateDirectory], newest: Snapshot | None) -> int | None:
    """Return the version of `newest_common_state`; None if that is empty. See there for the errors."""
    ranges_by_server = [
        [(reach.version, reach.last) for reach in directory.restorable.ranges()] for directory in directories
    ]
    # The first server saves last, so parameters count as saved only once it has them.
    if not ranges_by_server[0] and (newest is not None or not any(ranges_by_server)):
        return None
    if newest is not None and newest.job.optimizer.uses_line_search:
        # At the end of a line search, only the coordinator's version advances once more; see `versions_compatible`.
        ranges_by_server[1:] = [[(first, last + 1) for first, last in ranges] for ranges in ranges_by_server[1:]]
    if (version := newest_common_version(ranges_by_server)) is None:
        versions = (f"version {max(each)[1]}" if each else "no parameters" for each in ranges_by_server)
        held = ", ".join(f"{directory.path} has {each}" for directory, each in zip(directories, versions, strict=True))
        raise StateError(
            f"the job cannot continue, because its parts have no version in common: {held}; "
            "nothing was deleted: restore the missing part from a backup, or train again in a new run directory"
        )
    return version


def _is_complete(part: Snapshot, first: Snapshot) -> bool:
    """Return whether a follower's snapshot belongs to the coordinator's without a replay of the log."""
    return part.job_id == first.job_id and versions_compatible(part.version, first.version, first.job)
