"""Turns the snapshots of a job on m servers into the snapshots that n servers would have taken at the same version.

This is possible because no bit of a job depends on the number of servers. θ and the optimizer's state are cut at other
places, and the rows of embedding tables are redistributed by their keys. Large tables pass through files.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np

from paramserver.snapshots.engine_state import EngineState
from paramserver.snapshots.parameters import Contents, Frozen, Parameters, as_contents
from paramserver.snapshots.snapshot import Snapshot
from paramserver.snapshots.table_files import TableWriter, merged_blocks
from paramserver.system.file_writer import ScratchFile, cache_folder
from paramserver.system.sockets import raise_descriptor_limit
from paramserver.wire.errors import JobError, StateError
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import Phase
from paramserver.wire.progress import reading
from paramserver.wire.tensors.layout import Array, Layout
from paramserver.wire.tensors.partitions import partition_layouts, partition_of, rows_by_partition


def with_partitions(job: Job, partitions: int) -> Job:
    """Return the same job for another number of servers.

    Raises:
        JobError: if the job needs whole gradients, which only a single server has.
    """
    if partitions == job.server.servers:
        return job
    sections = json.loads(job.to_json())
    return Job.from_dict(sections | {"server": sections.get("server", {}) | {"servers": partitions}})


def check_partitionable(job: Job, option: str) -> None:
    """Check that a job can run on several servers, as `option` asks.

    Raises:
        JobError: if it needs a single server.
    """
    try:
        with_partitions(job, max(job.server.servers, 2))
    except JobError as error:
        raise JobError(f"this job cannot use several servers, so leave out {option}. {error}") from None


def repartition(snapshots: Sequence[Snapshot], partitions: int, folder: Path | None = None) -> list[Snapshot]:
    """Return one snapshot for each of `partitions` servers.

    Args:
        snapshots: one version of a job with parameters, one snapshot for each server, in the order of the partitions.
        folder: where the new tables lie; see `ScratchFile`.

    Raises:
        JobError: see `with_partitions`.
        StateError: if the tables cannot be written.
    """
    if len(snapshots) == partitions:
        return list(snapshots)
    first = snapshots[0]
    stored = [each.parameters for each in snapshots if each.parameters is not None]
    assert first.engine is not None
    assert len(stored) == first.job.server.servers
    job = with_partitions(first.job, partitions)
    state = first.engine
    try:
        coordinator, *others = _divide_parameters(stored, job, folder)
    except OSError as error:
        raise StateError(
            f"the job cannot move to {partitions} servers, because its tables cannot be written to "
            f"{folder or cache_folder()}: {error.strerror}; nothing was changed"
        ) from None
    if coordinator.best is None and state.validation.best_version:
        # As after a restart at which the servers' parts of the best θ do not match, see `Validation.forget_best`.
        state = state.model_copy(update={"validation": state.validation.without_best()})
    followers = (
        Snapshot(first.job_id, job, _follower_state(state, job), each, changes=first.changes) for each in others
    )
    return [replace(first, job=job, engine=state, parameters=coordinator), *followers]


def _follower_state(state: EngineState, job: Job) -> EngineState:
    return EngineState(
        phase=Phase.TRAIN if state.phase is Phase.TRAIN else Phase.DONE,
        reason=state.reason,
        # Followers never get the last version of a line search, see `versions_compatible`.
        version=min(state.version, state.finished_steps) if job.optimizer.uses_line_search else state.version,
        shards=state.shards,
        total_steps=state.total_steps,
    )


def _divide_parameters(parts: Sequence[Parameters], job: Job, folder: Path | None) -> list[Parameters]:
    """Return the parameters of each server of `job`."""
    first = parts[0]
    layouts = partition_layouts(first.layout.whole, job)
    new_file = partial(ScratchFile, folder, sum(part.nbytes for part in parts))
    if first.tables:
        # Each table of each new server is a mapped file, which keeps a descriptor.
        raise_descriptor_limit()

    def divide(same_version: Sequence[Frozen]) -> list[Frozen]:
        theta = np.concatenate([each.theta for each in same_version])
        tables = {
            name: _divide_table([as_contents(each.tables[name]) for each in same_version], len(layouts), new_file)
            for name in same_version[0].tables
        }
        return [
            Frozen(same_version[0].version, layout.part_of(theta), {name: tables[name][number] for name in tables})
            for number, layout in enumerate(layouts)
        ]

    def divide_best(of_coordinator: Frozen | None) -> Sequence[Frozen | None]:
        same_version = _parts_of_best(of_coordinator, parts)
        return divide(same_version) if same_version else [None] * len(layouts)

    # Skip servers with an empty range, whose optimizer state may still hold scalars.
    states = [part.optimizer_state for part in parts if part.layout.size] or [first.optimizer_state]
    state = {name: np.concatenate([each[name] for each in states]) for name in states[0]}
    current = divide([Frozen(0, part.theta, part.tables) for part in parts])
    best = divide_best(first.best)
    former_best = divide_best(first.former_best)
    round_rows = {
        name: _divide_table([as_contents(part.round_rows[name]) for part in parts], len(layouts), new_file)
        for name in first.round_rows
    }
    return [
        Parameters(
            layout,
            current[number].theta,
            _part_of_state(state, job, number, layout),
            current[number].tables,
            best[number],
            former_best[number],
            first.earlier_updates,
            first.round,
            {name: divided[number] for name, divided in round_rows.items()},
            first.skips,
        )
        for number, layout in enumerate(layouts)
    ]


def _parts_of_best(first: Frozen | None, parts: Sequence[Parameters]) -> list[Frozen]:
    """Return all parts of the θ at the version of `first`, the coordinator's part; empty if any part is missing.

    When a job becomes longer, only the first server's snapshot returns to its former best θ, so parts go by version.
    """
    by_version = [{each.version: each for each in (part.former_best, part.best) if each is not None} for part in parts]
    if first is None or not all(first.version in each for each in by_version):
        return []
    return [each[first.version] for each in by_version]


def _part_of_state(state: Mapping[str, Array], job: Job, partition: int, layout: Layout) -> dict[str, Array]:
    """Return the optimizer's state of one server, whose range of θ is `layout`."""
    if not job.optimizer.uses_line_search:
        return {name: layout.part_of(values) for name, values in state.items()}
    if partition == 0:
        # The state of a line search is not elementwise, so the first server has all of it.
        return dict(state)
    # The other servers have the state of a new search over no elements: empty vectors, and scalars of zero.
    return {name: np.zeros(0) for name in state} | {"progress": np.zeros_like(state["progress"])}


def _divide_table(parts: Sequence[Contents], partitions: int, new_file: Callable[[], ScratchFile]) -> list[Contents]:
    """Return each server's rows of a table. The first server counts all rows that were removed so far."""
    counts = np.sum([rows_by_partition(part.keys, partitions) for part in parts], axis=0).tolist()
    with ExitStack() as stack:
        report = stack.enter_context(reading(sum(part.nbytes for part in parts), "dividing a table"))
        writers = [TableWriter(stack.enter_context(new_file()), parts[0], count) for count in counts]
        done_bytes = 0
        for block in merged_blocks(parts):
            owners = partition_of(block.keys, partitions)
            for number, writer in enumerate(writers):
                writer.append(block.select(np.flatnonzero(owners == number)))
            done_bytes += block.nbytes
            report(done_bytes)
        removed = sum(part.removed for part in parts)
        return [writer.finish(0 if number else removed) for number, writer in enumerate(writers)]
