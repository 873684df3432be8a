"""Turns the snapshots of a job on m servers into the snapshots that n servers would have taken at the same version.

This is possible because no bit of a job depends on the number of servers. θ and the optimizer's state are cut at other
places, and the rows of embedding tables are redistributed by their keys. This module reads and writes no files.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from paramserver.snapshots.engine_state import EngineState
from paramserver.snapshots.parameters import Contents, Frozen, Parameters
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.errors import JobError
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array, Layout
from paramserver.wire.tensors.partitions import partition_layouts, partition_of


def with_partitions(job: Job, partitions: int) -> Job:
    """Return the same job for another number of servers.

    Raises:
        JobError: if the job needs whole gradients, which only a single server has.
    """
    if partitions == job.server.partitions:
        return job
    sections = json.loads(job.to_json())
    return Job.from_dict(sections | {"server": sections.get("server", {}) | {"partitions": partitions}})


def check_partitionable(job: Job, option: str) -> None:
    """Check that a job can run on several servers, as `option` asks.

    Raises:
        JobError: if it needs a single server.
    """
    try:
        with_partitions(job, max(job.server.partitions, 2))
    except JobError as error:
        raise JobError(f"this job cannot use several servers, so leave out {option}. {error}") from None


def repartition(snapshots: Sequence[Snapshot], partitions: int) -> list[Snapshot]:
    """Return one snapshot for each of `partitions` servers.

    Args:
        snapshots: one version of a job with parameters, one snapshot for each server, in the order of the partitions.

    Raises:
        JobError: see `with_partitions`.
    """
    if len(snapshots) == partitions:
        return list(snapshots)
    first = snapshots[0]
    stored = [each.parameters for each in snapshots if each.parameters is not None]
    assert first.engine is not None
    assert len(stored) == first.job.server.partitions
    job = with_partitions(first.job, partitions)
    state = first.engine
    whole = _merge_parameters(stored)
    if whole.best is None and state.validation.best_version:
        # As after a restart at which the servers' parts of the best θ do not match, see `Validation.forget_best`.
        state = state.model_copy(update={"validation": state.validation.without_best()})
    coordinator, *others = (
        _extract_partition(whole, job, number, layout)
        for number, layout in enumerate(partition_layouts(whole.layout, job))
    )
    followers = (Snapshot(first.job_id, job, _follower_state(state, job), each, train=first.train) for each in others)
    return [replace(first, job=job, engine=state, parameters=coordinator), *followers]


def _follower_state(state: EngineState, job: Job) -> EngineState:
    return EngineState(
        phase="train" if state.phase == "train" else "done",
        reason=state.reason,
        # Followers never get the last version of a line search, see `versions_compatible`.
        version=min(state.version, state.finished_steps) if job.optimizer.uses_line_search else state.version,
        shards=state.shards,
        total_steps=state.total_steps,
    )


def _merge_parameters(parts: Sequence[Parameters]) -> Parameters:
    """Return the parameters that a single server would hold."""
    first = parts[0]
    # Skip servers with an empty range, whose optimizer state may still hold scalars.
    states = [part.optimizer_state for part in parts if part.layout.size] or [first.optimizer_state]
    return Parameters(
        first.layout.whole,
        np.concatenate([part.theta for part in parts]),
        _concatenate_states(states),
        _merge_tables([part.tables for part in parts]),
        _merge_best(first.best, parts),
        _merge_best(first.former_best, parts),
    )


def _merge_best(first: Frozen | None, parts: Sequence[Parameters]) -> Frozen | None:
    """Assemble the full θ at the version of `first`, the coordinator's part; None if any part is missing.

    When a job becomes longer, only the first server's snapshot returns to its former best θ, so parts go by version.
    """
    if first is None:
        return None
    by_version = [{each.version: each for each in (part.former_best, part.best) if each is not None} for part in parts]
    if not all(first.version in each for each in by_version):
        return None
    same = [each[first.version] for each in by_version]
    theta = np.concatenate([each.theta for each in same])
    return Frozen(first.version, theta, _merge_tables([each.tables for each in same]))


def _merge_tables(parts: Sequence[Mapping[str, Contents]]) -> dict[str, Contents]:
    def joined(shares: list[Contents]) -> Contents:
        touched = [share.touched for share in shares if share.touched is not None]
        return Contents(
            shares[0].table,
            np.concatenate([share.keys for share in shares]),
            np.concatenate([share.rows for share in shares]),
            _concatenate_states([share.state for share in shares]),
            np.concatenate(touched) if touched else None,
            sum(share.removed for share in shares),
        )

    return {name: joined([part[name] for part in parts]) for name in parts[0]}


def _concatenate_states(states: Sequence[Mapping[str, Array]]) -> dict[str, Array]:
    return {name: np.concatenate([state[name] for state in states]) for name in states[0]}


def _extract_partition(whole: Parameters, job: Job, partition: int, layout: Layout) -> Parameters:
    """Return the parameters of one server, whose range of θ is `layout`."""

    def tables(of: Mapping[str, Contents]) -> dict[str, Contents]:
        return {name: _extract_table_rows(contents, partition, job.server.partitions) for name, contents in of.items()}

    def best(of: Frozen | None) -> Frozen | None:
        return None if of is None else Frozen(of.version, layout.part_of(of.theta), tables(of.tables))

    if not job.optimizer.uses_line_search:
        state = {name: layout.part_of(values) for name, values in whole.optimizer_state.items()}
    elif partition == 0:
        # The state of a line search is not elementwise, so the first server has all of it.
        state = dict(whole.optimizer_state)
    else:
        # The other servers have the state of a new search over no elements: empty vectors, and scalars of zero.
        state = {name: np.zeros(0) for name in whole.optimizer_state}
        state["progress"] = np.zeros_like(whole.optimizer_state["progress"])
    theta = layout.part_of(whole.theta)
    return Parameters(layout, theta, state, tables(whole.tables), best(whole.best), best(whole.former_best))


def _extract_table_rows(contents: Contents, partition: int, partitions: int) -> Contents:
    """Return the rows of a table that belong to one server. The first server counts all that were removed so far."""
    indices = np.flatnonzero(partition_of(contents.keys, partitions) == partition)
    return Contents(
        contents.table,
        contents.keys[indices],
        contents.rows[indices],
        {name: values[indices] for name, values in contents.state.items()},
        None if contents.touched is None else contents.touched[indices],
        0 if partition else contents.removed,
    )
