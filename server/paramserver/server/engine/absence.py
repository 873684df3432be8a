"""Decides when a job fails because a shard makes no progress.

Either the shard has no worker, or its worker hangs and no other worker can replace it.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

from collections.abc import Iterable

from paramserver.server.engine.deadlines import Deadlines
from paramserver.server.engine.leases import Leases
from paramserver.server.engine.waiting import missing_worker


def why_give_up(
    leases: Leases, deadlines: Deadlines, needed: Iterable[int], enough: int, absent_s: float, now: float
) -> str:
    """Return why a job fails because a shard has waited for `absent_s`; empty if the job may continue.

    Args:
        needed: the shards without which the job cannot end.
        enough: number of shards that are enough; 0: all are needed.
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
    """Return for how long a shard has had no worker, or a worker that is late; at most 0 if its worker is on time."""
    state = leases.shards[shard]
    return now - state.since if state.holder is None else deadlines.late_s(leases.workers[state.holder], now)
