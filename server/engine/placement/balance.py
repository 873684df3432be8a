"""Allocates shards so that rounds are short. In plain `sync`, moving a shard cannot change the result.

`async` and `ssp` have no rounds, but the same rules apply: a round there is the time for one step of every shard.

`Leases` distributes the shards in proportion to the workers' weights, which at first are their numbers of processes.
This module adds four rules:

1. Workers trade shards if that lets them send fewer sums.
2. If another allocation would clearly be faster, the weights change to match it. A worker may then get no shard.
3. Idle workers take over a straggler's shards mid-round, once they could have computed them several times over.
4. A worker without shards is tried again from time to time, because its machine or its link may have recovered.

A change costs time too, since the new holder has to load the shard. So rules 2 and 3 wait until the present allocation
has lost as much time as the change would cost, as in the ski rental problem (Karlin et al., "Competitive Snoopy
Caching", 1988). Rules 2 to 4 need `server.balance = "speed"` and shards of about equal size. Workers that can read only
certain shards keep them. Shards that are expensive to read move only if `payback` finds it worthwhile.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

import math
from statistics import median

from paramserver.server.engine import events as ev
from paramserver.server.engine.leases import EXCLUDED_WEIGHT, TIMING_WINDOW, Leases, WorkerState
from paramserver.server.engine.placement.allocation import Speed, fastest_allocation, round_s, with_fewer_sums
from paramserver.server.engine.placement.payback import is_repaid
from paramserver.server.engine.view import EngineView
from paramserver.wire.job.schema import Job
from paramserver.wire.job.timing import Seconds
from paramserver.wire.tensors.sum_tree import sum_tree

#: Interval between searches for a faster allocation of shards to workers.
PLAN_INTERVAL_S = 0.25

#: A new allocation must save this share of a round, and this many seconds. Smaller differences are mostly noise.
MIN_GAIN = 0.2
MIN_GAIN_S = 0.01

#: The assumed fixed cost of a rebalance, on top of loading the moved shards.
REBALANCE_COST_S = 1.0

#: Rule 3 applies when a worker has taken this many times as long as the others would need.
STRAGGLER_FACTOR = 3

#: A worker is tried again after this multiple of the delay that it caused, so retries take 2 % of the time.
RETRY_FACTOR = 50

#: Shards whose sizes differ by more than this factor take different times, which would be blamed on their workers.
MAX_SIZE_RATIO = 1.25

#: The first θ comes from another worker if the link of shard 0's holder is slower than this, and the other's link is
#: `FASTER_LINK_FACTOR` times as fast.
SLOW_BYTES_PER_S = 15e6
FASTER_LINK_FACTOR = 4


class Balance:
    """Moves the shards of one job between its workers, by changing `leases`."""

    def __init__(self, job: Job, leases: Leases) -> None:
        self._leases = leases
        self._context = leases.context
        self._tree = sum_tree(job.data.shards)
        self._by_speed = job.server.balance == "speed"
        #: The lease term when the workers last traded shards.
        self._last_trade_term = -1
        #: The next trade saves enough time to justify reading shards again.
        self._is_trade_approved = False
        self._planned_at = math.nan
        #: Seconds that the present allocation has lost against a faster one.
        self._lost_s = 0.0
        #: The shortest turn that included loading a shard; None before the first. Longer ones may include imports.
        self._load_s: float | None = None
        #: Limits preemption to once per round, because the step may be slow on every worker.
        self._last_preempted_version = -1

    def measure(self, worker: WorkerState, turn: Seconds, is_training: bool) -> None:
        """Record a worker's turn."""
        per_shard_s = turn.computing / worker.assignment_count
        if worker.loads_data:
            self._load_s = per_shard_s if self._load_s is None else min(per_shard_s, self._load_s)
        if not is_training or not worker.alive:
            return
        worker.transfers.append(turn.transfer / (1 + worker.pushes_in_turn))
        if not (worker.loads_data or worker.validates):
            worker.computations.append(per_shard_s)
        if not worker.stuck:
            worker.preemption_count = 0
        # Exclude the straggler, but forgive one slow step (it may be compilation) unless the transfer was slow.
        elif worker.preemption_count > 1 or (worker.preemption_count and turn.transfer > worker.preempted_after_s):
            worker.weight = EXCLUDED_WEIGHT
            worker.retry_at = self._context.now + RETRY_FACTOR * worker.preempted_after_s

    def choose_fastest_link(self) -> None:
        """Give shard 0, whose holder sends the first θ, to a worker with a fast link."""
        leases = self._leases
        holder = self._leases.shards[0].holder
        if holder is None:
            return
        rate = leases.workers[holder].bytes_per_s
        if not 0 < rate < SLOW_BYTES_PER_S:
            return
        fastest = max(leases.candidates(0), key=lambda name: leases.workers[name].bytes_per_s, default=holder)
        if leases.workers[fastest].bytes_per_s > FASTER_LINK_FACTOR * rate and not leases.wastes_reading(0, fastest):
            leases.move(0, fastest, "which has a faster link")
            leases.shards[0].is_reserved = True

    def redistribute(self, may_trade: bool) -> bool:
        """Lease out free shards, and let workers trade if `may_trade`. Return whether anything may have changed."""
        leases = self._leases
        previous_term = leases.term
        was_unbalanced = leases.unbalanced
        if was_unbalanced:
            leases.distribute()
        if may_trade and leases.term != self._last_trade_term:
            self._trade()
        return was_unbalanced or leases.term != previous_term

    def _trade(self) -> None:
        """Let workers trade shards so that they send fewer sums (rule 1), if no shard is being computed."""
        leases = self._leases
        if any(shard.busy for shard in leases.shards):
            return
        allocation = {name: worker.shards for name, worker in self._unrestricted_workers().items() if worker.shards}
        if len(allocation) > 1 and any(len(shards) > 1 for shards in allocation.values()):
            better = with_fewer_sums(self._tree, allocation)
            moves = [(shard, name) for name in allocation for shard in better[name] if shard not in allocation[name]]
            if self._is_trade_approved or not any(leases.wastes_reading(*move) for move in moves):
                for shard, name in moves:
                    leases.move(shard, name, "which can add it to its other shards")
        self._last_trade_term = leases.term
        self._is_trade_approved = False

    def plan(self, engine: EngineView) -> None:
        """Adapt the weights to the speeds of the workers (rules 2 and 4). Called after every update and at ticks."""
        now = self._context.now
        if now < self._planned_at + PLAN_INTERVAL_S:
            return
        passed_s = now - self._planned_at
        self._planned_at = now
        if not self._balances_by_speed():
            return
        workers = self._unrestricted_workers()
        for name, worker in workers.items():
            if worker.is_excluded and now >= worker.retry_at:
                self._forget_speed(name)
        # A worker that has shards must have been timed often enough to rule out a single slow turn.
        is_known = all(len(worker.transfers) == TIMING_WINDOW for worker in workers.values() if worker.shards)
        allocation = {name: worker.shards for name, worker in workers.items() if worker.shards}
        if not is_known or not allocation or math.isnan(passed_s):
            return
        # Skip workers excluded after preemption until rule 4 retries them: their timings are missing or stale.
        eligible = {
            name: worker
            for name, worker in workers.items()
            if worker.shards or not (worker.is_excluded and worker.preemption_count)
        }
        speeds = _speeds(eligible)
        has_rounds = engine.policy.has_rounds
        if not has_rounds:
            speeds = {name: speed.without_sums() for name, speed in speeds.items()}
        movable = sorted(shard for held in allocation.values() for shard in held)
        faster = fastest_allocation(self._tree, speeds, movable)
        # The round also waits for the workers whose shards cannot move.
        fixed = [worker for name, worker in self._leases.workers.items() if name not in workers]
        turns = [1 if has_rounds else math.ceil(len(worker.shards) / worker.processes) for worker in fixed]
        fixed_s = max((worker.turn_s * count for worker, count in zip(fixed, turns, strict=True)), default=0.0)
        current_s = max(fixed_s, round_s(self._tree, speeds, allocation))
        faster_s = max(fixed_s, round_s(self._tree, speeds, faster))
        if current_s - faster_s < max(MIN_GAIN * current_s, MIN_GAIN_S):
            self._lost_s = 0.0
            return
        self._lost_s += passed_s * (1 - faster_s / current_s)
        if self._leases.reading.is_expensive:
            reading_s = max(self._leases.reading_s(name, shards) for name, shards in faster.items())
            if not is_repaid(engine, current_s - faster_s, reading_s):
                return
        if self._lost_s >= self._rebalance_cost_s:
            self._adopt({name: len(shards) for name, shards in faster.items()})
            counts = ", ".join(f"{name} {len(shards)}" for name, shards in sorted(faster.items())[:8])
            self._context.effects.append(
                ev.Rebalanced(f"rounds should take {faster_s:.2g} s instead of {current_s:.2g} s with {counts}")
            )

    def _adopt(self, counts: dict[str, int]) -> None:
        workers = self._leases.workers
        # Normalise to a mean weight of 1 per process, which is what new workers get.
        scale = sum(workers[name].processes for name, count in counts.items() if count) / sum(counts.values())
        for name, count in counts.items():
            if not (count or workers[name].is_excluded):
                workers[name].retry_at = self._context.now + RETRY_FACTOR * (self._lost_s + self._rebalance_cost_s)
            workers[name].weight = count * scale if count else EXCLUDED_WEIGHT
        self._lost_s = 0.0
        self._leases.approve_moves()
        if all(len(workers[name].shards) == count for name, count in counts.items()):
            # The whole gain comes from sending fewer sums.
            self._is_trade_approved = True
            self._last_trade_term = -1

    def preempt_stragglers(self, version: int) -> None:
        """Free the shards of workers that are far behind in the round after `version` (rule 3)."""
        if version == self._last_preempted_version or not self._balances_by_speed():
            return
        workers = self._unrestricted_workers()
        idle = {
            name: worker
            for name, worker in workers.items()
            if worker.is_waiting and worker.shards and worker.turn_s and worker.assignment_count
        }
        late = {
            name: worker
            for name, worker in workers.items()
            if not worker.is_waiting and worker.shards and not worker.validates and not self._is_reading(worker)
        }
        if not idle or not late:
            return
        # Judge the idle workers by their last turn, because this step may be slower than earlier ones everywhere.
        speeds = {
            name: Speed(0.0, worker.turn_s / worker.assignment_count, worker.processes) for name, worker in idle.items()
        }
        shards = sorted(shard for worker in late.values() for shard in worker.shards)
        others_s = round_s(self._tree, speeds, fastest_allocation(self._tree, speeds, shards))
        limit_s = max(REBALANCE_COST_S, STRAGGLER_FACTOR * others_s) + (self._load_s or 0.0)
        if self._leases.reading.is_expensive:
            limit_s += STRAGGLER_FACTOR * self._leases.reading.shard_s * math.ceil(len(shards) / len(idle))
        for name, worker in late.items():
            if (took_s := self._context.now - worker.assigned_at) > limit_s:
                reason = f"worker {name} has taken {took_s:.1f} s for what the others can do in {others_s:.2g} s"
                self._leases.mark_stuck(name, reason)
                # Do not count a slow startup against the worker: it says nothing about step times.
                if worker.assignment_count:
                    worker.preemption_count += 1
                worker.preempted_after_s = took_s
                self._last_preempted_version = version
                self._context.effects.append(ev.Rebalanced(reason))

    def _is_reading(self, worker: WorkerState) -> bool:
        """Return whether a worker's turn includes a long read, which another worker would have to repeat."""
        return worker.read_at > worker.assigned_at or (worker.loads_data and self._leases.reading.is_expensive)

    def reset(self) -> None:
        """Restore the initial weights, because the policy has changed."""
        for name in self._leases.workers:
            self._forget_speed(name)

    def _forget_speed(self, name: str) -> None:
        worker = self._leases.workers[name]
        worker.weight = worker.processes
        worker.transfers.clear()
        worker.computations.clear()
        self._leases.unbalanced = True

    @property
    def _rebalance_cost_s(self) -> float:
        return REBALANCE_COST_S + max(self._load_s or 0.0, self._leases.reading.shard_s)

    def _balances_by_speed(self) -> bool:
        if not self._by_speed or len(self._leases.workers) < 2:
            return False
        rows = [shard.rows for shard in self._leases.shards]
        return max(rows) <= MAX_SIZE_RATIO * min(rows) + 1

    def _unrestricted_workers(self) -> dict[str, WorkerState]:
        """Return the usable workers that can exchange any of their shards."""
        return {
            name: worker
            for name, worker in self._leases.workers.items()
            if worker.usable and worker.allowed_shards is None
        }


def _speeds(workers: dict[str, WorkerState]) -> dict[str, Speed]:
    """Return each worker's best recent times. A worker without any is assumed to be like the others."""
    transfer_s = median(min(worker.transfers) for worker in workers.values() if worker.transfers)
    measured_s = {
        name: min(worker.computations) for name, worker in workers.items() if len(worker.computations) == TIMING_WINDOW
    }
    if measured_s:
        compute_s = median(measured_s.values())
    else:
        # While all workers still load their shards, the fastest turn is an upper bound.
        compute_s = min(worker.turn_s / worker.assignment_count for worker in workers.values() if worker.transfers)
    return {
        name: Speed(min(worker.transfers, default=transfer_s), measured_s.get(name, compute_s), worker.processes)
        for name, worker in workers.items()
    }
