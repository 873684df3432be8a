"""The rules for a program's workers: whose θ comes first, whom the job needs, and for whom it waits.

Rank r holds shard r, and nobody else can take it. This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.server.engine.leases import Leases, WorkerState
from paramserver.v1.paramserver_pb2 import Wait
from paramserver.wire.job.program import ranks_may_leave, uses_first_init
from paramserver.wire.job.schema import Job

_MAX_NAMES_LISTED = 8


def initialising_shard(job: Job, leases: Leases, worker: WorkerState) -> int | None:
    """Return the shard for which a worker sends the first θ now; None if it does not.

    That is shard 0, so that the result does not depend on who comes first; but see `uses_first_init`.
    """
    if not uses_first_init(job):
        return 0 if 0 in worker.shards else None
    if any(shard.busy for shard in leases.shards):
        return None
    return min(worker.shards, default=None)


def is_blocked(job: Job, departed: int) -> bool:
    """Return whether the others would wait forever after this many ranks, one or more, have left."""
    if job.train.mode == "sync":
        return departed > job.train.backup_workers
    return not ranks_may_leave(job)


def explain_wait(job: Job, leases: Leases, shard: int, work: str, now: float) -> Wait:
    """Explain why a shard has not delivered `work`, such as "step 7"."""
    state = leases.shards[shard]
    wait = Wait(shard=shard, worker=state.holder, since_s=now - (state.since or now))
    wait.reason = f"{work} waits for {name_workers(job, leases, [shard])}"
    return wait


def name_workers(job: Job, leases: Leases, shards: Sequence[int]) -> str:
    """Name the workers of these shards, the absent ones first, as in "rank 2 (not connected), rank 1 (computing)"."""
    assert job.program is not None
    names = []
    for shard in sorted(shards, key=lambda shard: leases.shards[shard].holder is not None):
        holder = leases.shards[shard].holder
        if job.program.has_ranks:
            names.append(f"rank {shard} ({'computing' if holder else 'not connected'})")
        else:
            names.append(f"worker {holder} (computing)" if holder else "a worker to connect")
    return _join_names([*dict.fromkeys(names)])


def name_ranks(ranks: Sequence[int]) -> str:
    """Name some ranks, as in "rank 1, rank 2"."""
    return _join_names([f"rank {rank}" for rank in ranks])


def _join_names(names: list[str]) -> str:
    if len(names) > _MAX_NAMES_LISTED:
        names[_MAX_NAMES_LISTED:] = [f"and {len(names) - _MAX_NAMES_LISTED} more"]
    return ", ".join(names)
