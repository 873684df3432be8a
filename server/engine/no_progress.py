"""Decides when a job fails because a shard makes no progress.

There are three causes: the shard has no worker, its worker hangs and cannot be replaced, or its step kills every
worker. A process that crashes or runs out of memory cannot report a failure. Restarted workers get the same step and
die too, so without a limit the job would block the server forever.

Only consecutive deaths at the same step of the same shard count. If workers die at random, for example because spot
instances end, they reach the limit only if a step takes longer than most workers live. Such a job cannot progress.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

from collections.abc import Iterable

from paramserver.server.engine.deadlines import Deadlines
from paramserver.server.engine.leases import Leases
from paramserver.server.engine.waiting import missing_worker

#: The job fails after this many consecutive deaths at one step of a shard. If workers die at random in half of their
#: steps, one step in a thousand reaches this limit.
MAX_DEATHS = 10


def explain_deaths(what: str, shard: int, worker: str, reason: str) -> str:
    """Explain why the job fails. `what` names the work that killed the workers; `reason` explains the last death."""
    return (
        f"{MAX_DEATHS} workers in a row died at {what} of shard {shard}, the last was worker {worker}: {reason}. The "
        "model or the data probably kills the process, for example because memory runs out or a C library crashes"
    )


def why_give_up(
    leases: Leases, deadlines: Deadlines, needed: Iterable[int], enough: int, absent_s: float, now: float
) -> str:
    """Return why a job fails because a shard has waited for `absent_s`; empty if the job may continue.

    Args:
        needed: the shards without which the job cannot end.
        enough: the number of shards that close a round; 0 if all are needed.
        absent_s: 0 for no limit.
    """
    if not absent_s:
        return ""
    waited = [_waited_s(leases, deadlines, shard, now) for shard in range(len(leases.shards))]
    if 0 < enough <= sum(waited_s <= 0 for waited_s in waited):
        return ""
    shard = next((shard for shard in needed if waited[shard] >= absent_s), None)
    if shard is None:
        return ""
    holder = leases.shards[shard].holder
    if holder is None:
        return f"shard {shard} waited {waited[shard]:.1f} s for {missing_worker(leases, shard)}"
    worker = leases.workers[holder]
    what = "validated" if worker.validates else f"computed shard {shard}"
    return (
        f"worker {holder} has {what} for {now - worker.assigned_at:.1f} s, and no other worker can replace it: it "
        "probably hangs. If it needs this long, set a higher server.stuck_s"
    )


def _waited_s(leases: Leases, deadlines: Deadlines, shard: int, now: float) -> float:
    """Return how long a shard has had no worker, or how late its worker is; at most 0 if the worker is on time."""
    state = leases.shards[shard]
    return now - state.since if state.holder is None else deadlines.late_s(leases.workers[state.holder], now)
