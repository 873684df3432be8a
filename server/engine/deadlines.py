"""Decides when a worker counts as dead or stuck.

A worker loses its shards to other workers when

1. its connection breaks, which takes effect at once (`Left`; `app.OPTIONS` detects dead connections),
2. it was silent for longer than `Deadlines.silence_timeout_s`,
3. it has computed for longer than `Deadlines.compute_timeout_s` and another worker can replace it,
4. it failed, or broke the protocol `failures.MAX_BAD_PUSHES` times.

A job fails if a shard has had no worker for `server.absent_s`, or if its worker has been late for that long and no
other worker could replace it. A worker whose tensors are in transit is neither silent nor late, however slow its link.
A worker that reads data is late only if its reading stops advancing.
Rules 2 and 3 do not apply to a program, whose steps may take any time.

This module imports no grpc, no threading, no time and no random. A worker's step time is measured from the answer to a
pull until its next pull, divided by the number of assignments, so it includes the transfer of θ and of the gradient.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence

from paramserver.server.engine.leases import Leases, WorkerState
from paramserver.wire.job.schema import ServerSection

#: Length of a lease, in heartbeats. It survives one lost heartbeat and a late one, and ends before the third.
HEARTBEATS_PER_LEASE = 2.75

#: Shortest heartbeat in seconds. On a busy machine a healthy process can wait this long for a core.
SHORTEST_HEARTBEAT_S = 0.5

#: A worker that takes this many times longer than the others, or than its own last step, is stuck.
STUCK_FACTOR = 10

#: Longest pause between two checks of the workers.
HEALTH_CHECK_INTERVAL_S = 1.0


class Deadlines:
    """The deadlines of a job, derived from the step times that are measured in its current phase.

    Args:
        program_heartbeat_s: the heartbeat interval for a program; None for any other job.
    """

    def __init__(self, server: ServerSection, program_heartbeat_s: float | None = None) -> None:
        self._is_program = program_heartbeat_s is not None
        self._lease_s = server.lease_s
        self._stuck_s = server.stuck_s
        #: Heartbeat interval of a worker whose step time is not measured yet.
        self.longest_heartbeat_s = program_heartbeat_s or server.lease_s / HEARTBEATS_PER_LEASE
        self.heartbeat_s = self.longest_heartbeat_s
        #: Step time of the slowest worker; NaN before the first step.
        self.step_s = math.nan
        #: Longest time from the assignment of a validation to the next pull; 0 before the first.
        self.validation_s = 0.0
        self.checked_at = -math.inf

    def reset(self, workers: Iterable[WorkerState]) -> None:
        """Forget all measurements, because the steps of a new phase take different times."""
        self.heartbeat_s = self.longest_heartbeat_s
        self.step_s = math.nan
        self.validation_s = 0.0
        self.checked_at = -math.inf
        for worker in workers:
            worker.step_s = 0.0
            worker.assignment_count = 0

    def next_check(self, workers: Iterable[WorkerState]) -> float:
        """Return when the workers have to be checked next."""
        silent_at = [worker.last_seen + self.silence_timeout_s(worker) for worker in workers if worker.alive]
        # Stuck workers and shards without a worker are found at the regular check.
        return min([self.checked_at + HEALTH_CHECK_INTERVAL_S, *silent_at])

    def measure(self, workers: Iterable[WorkerState], now: float) -> None:
        """Adapt the heartbeat to the slowest worker's step.

        A step can keep a worker from sending, which must not be mistaken for silence. Heartbeat intervals are powers
        of two, so that they rarely change.
        """
        self.checked_at = now
        active = [worker for worker in workers if worker.alive and (worker.shards or not worker.is_excluded)]
        steps = [worker.step_s for worker in active if worker.step_s]
        if steps:
            self.step_s = max(steps)
            self.heartbeat_s = self._interval_s(self.step_s)

    def _interval_s(self, step_s: float) -> float:
        doublings = math.ceil(math.log2(max(1.0, step_s / SHORTEST_HEARTBEAT_S)))
        return min(self.longest_heartbeat_s, SHORTEST_HEARTBEAT_S * 2.0**doublings)

    def measure_turn(self, worker: WorkerState, now: float) -> None:
        """Record how long a worker took for its assignments. Called at its next pull, even if it counted as stuck."""
        turn_s = now - max(worker.assigned_at, worker.read_at)
        if worker.validates:
            self.validation_s = max(self.validation_s, turn_s)
        else:
            worker.step_s = turn_s / worker.assignment_count

    def heartbeat_interval_s(self, worker: WorkerState) -> float:
        """Return the heartbeat interval for a worker's new assignments."""
        # Use the longest interval if the worker may still be loading data, or is validating: both can be slow. A
        # program needs no shorter one, because its leases do not expire.
        if not worker.step_s or worker.validates or self._is_program:
            return self.longest_heartbeat_s
        # Stretch the interval to cover this worker's last step, which `measure` may not have seen yet.
        return self.heartbeat_s if worker.step_s <= self.heartbeat_s else self._interval_s(worker.step_s)

    def silence_timeout_s(self, worker: WorkerState) -> float:
        """Return how long a worker may be silent."""
        if self._is_program:
            return math.inf
        return min(self._lease_s, HEARTBEATS_PER_LEASE * worker.heartbeat_s)

    def compute_timeout_s(self, worker: WorkerState) -> float:
        """Return how long a worker may compute its current assignments."""
        if self._is_program:
            return math.inf
        loading_s = STUCK_FACTOR * self._stuck_s
        if worker.validates:
            # The time depends on the validation data, so only earlier validations can predict it.
            return max(loading_s, STUCK_FACTOR * self.validation_s)
        if math.isnan(self.step_s):
            return loading_s
        step_s = max(self.step_s, worker.step_s)
        computing_s = max(self._stuck_s, STUCK_FACTOR * step_s * max(1, worker.assignment_count))
        return max(loading_s, computing_s) if worker.loads_data else computing_s

    def is_overdue(self, worker: WorkerState, now: float) -> bool:
        """Return whether a worker has computed for too long."""
        return self.overdue_s(worker, now) >= 0

    def overdue_s(self, worker: WorkerState, now: float) -> float:
        """Return how late a worker is, in seconds; negative if it still has time."""
        since = max(worker.assigned_at, worker.transferred_at, worker.read_at)
        return -math.inf if worker.is_waiting else now - since - self.compute_timeout_s(worker)

    def on_time_workers(self, workers: Mapping[str, WorkerState], now: float) -> list[str]:
        """Return the workers that could replace one that is stuck."""
        return [name for name, worker in workers.items() if worker.usable and not self.is_overdue(worker, now)]

    def why_silent(self, name: str, worker: WorkerState, now: float) -> str:
        """Return why a worker counts as dead; empty if it does not."""
        limit_s = self.silence_timeout_s(worker)
        # Use the same sum as `next_check`: a difference could round down, and the tick would repeat at once.
        if not worker.alive or now < worker.last_seen + limit_s:
            return ""
        return f"worker {name} was silent for {now - worker.last_seen:.1f} s; a lease ends after {limit_s:g} s"

    def why_stuck(self, name: str, leases: Leases, on_time: Sequence[str], now: float) -> str:
        """Return why a worker counts as stuck; empty if it does not, or if no `on_time` worker could replace it."""
        worker = leases.workers[name]
        if not worker.usable or not self.is_overdue(worker, now):
            return ""
        replacements = (other for shard in worker.shards for other in leases.candidates(shard, on_time))
        if next(replacements, None) is None:
            return ""
        if worker.reading is not None:
            return f"worker {name} is stuck: its reading has not advanced for {now - worker.read_at:.1f} s"
        took_s = now - worker.assigned_at
        work = "validation" if worker.validates else "step"
        usual_s = self.validation_s if worker.validates else self.step_s
        usually = f"a {work} takes {usual_s:.2g} s" if usual_s > 0 else f"this is its first {work}"
        return f"worker {name} is stuck: it has computed for {took_s:.1f} s, and {usually}"

    def why_hanging(self, name: str, worker: WorkerState, now: float) -> str:
        """Return why the process of a worker should be restarted; empty unless it is overdue with a step."""
        if worker.failure or worker.loads_data or not worker.assignment_count or not self.is_overdue(worker, now):
            return ""
        took_s = now - worker.assigned_at
        return f"worker {name} hangs: it has computed for {took_s:.1f} s (if it needs this long, raise server.stuck_s)"
