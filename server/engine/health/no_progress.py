"""Decides when a job fails because a shard makes no progress.

There are three causes: the shard has no worker, its worker hangs and cannot be replaced, or its step kills every
worker. A process that crashes or runs out of memory cannot report a failure. Restarted workers get the same step and
die too, so without a limit the job would block the server forever.

Only consecutive deaths at the same step of the same shard count. If workers die at random, for example because spot
instances end, they reach the limit only if a step takes longer than most workers live. Such a job cannot progress.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from paramserver.server.engine.deadlines import Deadlines
from paramserver.server.engine.health.waiting import Outlook, missing_worker, way_on
from paramserver.server.engine.leases import Leases
from paramserver.server.engine.placement.sites import Sites

#: The job fails after this many consecutive deaths at one step of a shard. If workers die at random in half of their
#: steps, one step in a thousand reaches this limit.
MAX_DEATHS = 10


def explain_deaths(what: str, shard: int, worker: str, reason: str) -> str:
    """Explain why the job fails. `what` names the work that killed the workers; `reason` explains the last death."""
    return (
        f"{MAX_DEATHS} workers in a row died at {what} of shard {shard}, the last was worker {worker}: {reason}. The "
        "model or the data probably kills the process, for example because memory runs out or a C library crashes"
    )


def stalled_s(leases: Leases, deadlines: Deadlines, shards: Sequence[int], enough: int, now: float) -> float:
    """Return how long fewer than `enough` of these shards have had a worker that is on time; see `Outlook`."""
    if not enough:
        return math.inf
    return sorted(waited_s(leases, deadlines, shard, now) for shard in shards)[:enough][-1]


def why_give_up(
    leases: Leases, sites: Sites, deadlines: Deadlines, needed: Iterable[int], outlook: Outlook, now: float
) -> str:
    """Return why a job fails because one of the `needed` shards has waited too long; empty if it may continue."""
    if not (absent_s := outlook.absent_s) or outlook.stalled_s < absent_s:
        return ""
    waited = [waited_s(leases, deadlines, shard, now) for shard in range(len(leases.shards))]
    shard = next((shard for shard in needed if waited[shard] >= absent_s), None)
    if shard is None:
        return ""
    holder = leases.shards[shard].holder
    if holder is None:
        who = "the job" if sites.chosen or sites.are_incomplete else f"shard {shard}"
        missing = missing_worker(leases, sites, shard)
        return f"{who} waited {waited[shard]:.1f} s for {missing}{way_on(outlook.without_site)}"
    worker = leases.workers[holder]
    what = "validated" if worker.validates else f"computed shard {shard}"
    return (
        f"worker {holder} has {what} for {now - worker.assigned_at:.1f} s, and no other worker can replace it: it "
        "probably hangs. If it needs this long, set a higher server.stuck_s"
    )


def waited_s(leases: Leases, deadlines: Deadlines, shard: int, now: float) -> float:
    """Return how long a shard has had no worker, or how late its worker is; negative if the worker is on time."""
    state = leases.shards[shard]
    return now - state.since if state.holder is None else deadlines.late_s(leases.workers[state.holder], now)
