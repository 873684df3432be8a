"""Explains why a job waits: for which shard and worker, since when, and what happens next.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

from collections.abc import Sequence
from heapq import nsmallest
from typing import NamedTuple

from paramserver.server.engine.deadlines import Deadlines
from paramserver.server.engine.leases import Leases, ShardState, WorkerState
from paramserver.server.engine.placement.sites import Sites
from paramserver.server.engine.policies import slowest_shards
from paramserver.v1.paramserver_pb2 import Wait
from paramserver.wire.job.reading import SHOWN_AFTER_S, describe_reading
from paramserver.wire.job.states import Phase
from paramserver.wire.logs import duration

#: Maximum number of waits that are explained.
MAX_WAITS = 8

#: A reason mentions what happens next only if it happens within this many seconds.
_COUNTDOWN_THRESHOLD_S = 30.0

#: Waiting this long for the first workers is normal, so the reason does not yet say that the job may fail.
_LONG_WAIT_S = 60.0

_MAX_NAMES_LISTED = 4


def late_shards(phase: Phase, shards: Sequence[ShardState], clocks: Sequence[int]) -> list[int]:
    """Return the shards that hold the job up, unless it waits for scores."""
    if phase is Phase.TRAIN:
        return slowest_shards(clocks)
    return [shard for shard, state in enumerate(shards) if not state.rows] if phase is Phase.STATISTICS else [0]


def name_of_work(phase: Phase, step: int, is_finishing: bool, validates: bool = False) -> str:
    """Name the work of a shard at `step`. With `validates`, name the validation before that step."""
    if is_finishing:
        return "the final scoring"
    if phase is Phase.TRAIN:
        return f"the validation before step {step}" if validates else f"step {step}"
    return "the statistics step" if phase is Phase.STATISTICS else "the first θ"


def longest_waits(leases: Leases, sites: Sites, late: Sequence[int]) -> list[int]:
    """Return at most `MAX_WAITS` late shards, preferring those without a worker, then those that take longest.

    At the beginning of a round all shards are late, and explaining each would take longer than the round.
    """

    def urgency(shard: int) -> tuple[bool, float, float]:
        holder = leases.shards[shard].holder
        if holder is None:
            return False, leases.shards[shard].since, 0.0
        worker = leases.workers[holder]
        return True, worker.assigned_at, worker.last_seen

    if sites.are_incomplete or _awaits_first_worker(leases, sites):
        return [*late[:1]]
    if sites.chosen:
        # One wait for each worker, and for each site that has none.
        first_shards: dict[tuple[str, str | None], int] = {}
        for shard in late:
            first_shards.setdefault((sites.name_of(shard), leases.shards[shard].holder), shard)
        late = sorted(first_shards.values())
    return list(late) if len(late) <= MAX_WAITS else sorted(nsmallest(MAX_WAITS, late, key=urgency))


def _awaits_first_worker(leases: Leases, sites: Sites) -> bool:
    """Return whether no worker has joined yet, so that all shards wait for the same reason."""
    return not (leases.workers or leases.left or sites.chosen)


class Outlook(NamedTuple):
    """What becomes of a job if a shard does not deliver."""

    #: Seconds until the job fails; 0: never.
    absent_s: float
    #: How long the job has had too few shards to continue; negative if it has enough, infinite if it needs all.
    stalled_s: float
    #: How to continue without the sites that are gone, see `sites.how_to_continue`.
    without_site: str

    @property
    def advice(self) -> str:
        """The sentence that ends a message about a site that is gone; empty if there is no way to continue."""
        return f". To continue without it, {self.without_site}" if self.without_site else ""


def explain_wait(
    leases: Leases, sites: Sites, deadlines: Deadlines, shard: int, work: str, outlook: Outlook, now: float
) -> Wait:
    """Explain why a shard has not delivered `work`."""
    can_skip = outlook.stalled_s < 0
    state = leases.shards[shard]
    absent_s = 0.0 if can_skip else outlook.absent_s
    since_s = now - state.since if state.since else 0.0
    if state.holder is None:
        due_s = max(0.0, absent_s - min(since_s, outlook.stalled_s)) if absent_s else None
        then = "the job fails if that does not happen" if absent_s else "there is no time limit"
        missing = missing_worker(leases, sites, shard)
        if can_skip:
            then = "the job continues without it"
            reason = f"{_name_of(sites, shard)} has no worker; {then}"
        elif sites.are_incomplete or _awaits_first_worker(leases, sites):
            is_normal_start = since_s < _LONG_WAIT_S and (due_s is None or due_s > _LONG_WAIT_S)
            reason = f"the job waits for {missing}" + ("" if is_normal_start else f"; {then}{_due_in(due_s)}")
        else:
            of_shard = "" if sites.chosen else f" of shard {shard}"
            reason = f"{work}{of_shard} waits for {missing}; {then}{_due_in(due_s)}{outlook.advice}"
        return Wait(shard=shard, since_s=since_s, reason=reason, then=then, due_s=due_s)
    worker = leases.workers[state.holder]
    heard_s = now - worker.last_seen
    then = "no other worker can take it over"
    due_s = None
    left_s = -deadlines.overdue_s(worker, now)
    others = [leases.workers[name] for name in leases.candidates(shard) if name != state.holder]
    if heard_s > worker.heartbeat_s:
        then = "its lease ends if it stays silent"
        due_s = max(0.0, deadlines.silence_timeout_s(worker) - heard_s)
    elif any(not deadlines.is_overdue(other, now) for other in others):
        then = "another worker takes the shard over if it pushes nothing"
        due_s = None if worker.is_waiting else max(0.0, left_s)
    elif absent_s and not worker.is_waiting:
        then = f"{then}, and the job fails if it does not finish"
        due_s = max(0.0, absent_s - min(-left_s, outlook.stalled_s))
    reason = f"{work} of {_name_of(sites, shard)} waits for worker {state.holder}"
    if heard_s > worker.heartbeat_s:
        reason += f", which has been silent for {heard_s:.1f} s"
    elif reading := reading_progress(worker, now):
        reason += f", which is {reading}"
    elif not worker.is_waiting and worker.assignment_count:
        reason += f", which has computed for {now - worker.assigned_at:.1f} s"
    if due_s is not None and due_s < _COUNTDOWN_THRESHOLD_S:
        reason += f"; {then}{_due_in(due_s)}"
    return Wait(
        shard=shard, worker=state.holder, since_s=since_s, reason=reason, heard_s=heard_s, then=then, due_s=due_s
    )


def reading_progress(worker: WorkerState, now: float) -> str:
    """Describe how much a worker has read; empty if it is not reading, or has only just begun."""
    if worker.reading is None or now < worker.assigned_at + SHOWN_AFTER_S:
        return ""
    return describe_reading(worker.reading.done_bytes, worker.reading.total_bytes)


def _name_of(sites: Sites, shard: int) -> str:
    name = sites.name_of(shard)
    return f"site {name}" if name else f"shard {shard}"


def missing_worker(leases: Leases, sites: Sites, shard: int) -> str:
    """Describe the worker that an unassigned shard waits for."""
    if sites.are_incomplete:
        return sites.describe_incomplete()
    missing = f"site {sites.name_of(shard)} to come back" if sites.chosen else "a worker to join"
    for name, worker in leases.workers.items():
        if worker.failure and (leases.may_read(name, shard) or sites.has_name_of(name, shard)):
            return f"{missing} (worker {name} failed: {worker.failure})"
    # Deaths at earlier steps do not matter, because other workers completed those steps.
    lost = _name_lost_workers(leases) if leases.shards[shard].deaths and not sites.chosen else ""
    return f"{missing} ({lost})" if lost else missing


def _name_lost_workers(leases: Leases) -> str:
    """Name the last workers that died at the same work, as in "w1 and w2 were lost at step 1"."""
    lost = [(name, worker.lost_at) for name, worker in leases.left.items() if worker.lost_at]
    names = [name for name, work in lost if work == lost[-1][1]][-_MAX_NAMES_LISTED:]
    if not names:
        return ""
    if len(names) == 1:
        return f"{names[0]} was lost at {lost[-1][1]}"
    return f"{', '.join(names[:-1])} and {names[-1]} were lost at {lost[-1][1]}"


def _due_in(due_s: float | None) -> str:
    if due_s is None:
        return ""
    return f", in {due_s:.1f} s" if due_s <= _LONG_WAIT_S else f", in {duration(due_s)}"
