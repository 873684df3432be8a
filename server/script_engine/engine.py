"""The engine of a script. `RoundScheduler` assigns the work, so the engine only supervises and times the processes.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from paramserver.server.engine import events as ev
from paramserver.server.engine.deadlines import Deadlines
from paramserver.server.engine.health import failures, waiting
from paramserver.server.engine.leases import Leases
from paramserver.server.engine.placement.balance import Balance
from paramserver.server.engine.placement.sites import Sites
from paramserver.server.engine.state import record_of_shard
from paramserver.snapshots.engine_state import EngineState
from paramserver.v1.paramserver_pb2 import Wait
from paramserver.wire.job.schema import MAX_STEPS, Job
from paramserver.wire.job.states import Cause, Ending
from paramserver.wire.job.timing import Seconds

#: Lower bound for the heartbeat interval: waiting for a few heartbeats is cheaper than repeating a round.
_MIN_HEARTBEAT_S = 1.0

#: The engine never fails a job for waiting. `ScriptWatch` decides when a script has waited too long.
_NO_TIME_LIMIT = waiting.Outlook(absent_s=0.0, stalled_s=math.inf, without_site="")


class Planned(NamedTuple):
    """The processes begin a round."""

    #: The shards of each process, by name.
    allocation: Mapping[str, Sequence[int]]
    main: str


class Summed(NamedTuple):
    """All processes have the sum of these gradients, one of each shard."""

    gradients: tuple[ev.GradientHeader, ...]


class Finished(NamedTuple):
    """The main process has run the script to its end."""

    ending: Ending


ScriptEvent = Planned | Summed | Finished | ev.Event


class ScriptEngine:
    """The state machine of one loop of a script. Its effects are `Grant`, `Revoke`, `Progress` and `End`.

    Its workers are the script's processes. The event `Pulled` means that a process waits for the others.

    Args:
        job: the job, with the settings of the loop.
        term: the last lease term that the server has issued.
        round: the round at which the loop begins or continues.
    """

    #: A placeholder, because only the script knows how many steps it will take.
    total_steps = MAX_STEPS
    #: The job never waits for a validation, because a script validates its model itself.
    is_finishing = False
    is_paused_for_scores = False
    is_loss_recent = True

    def __init__(self, job: Job, term: int, round: int, now: float) -> None:
        self.job = job
        #: The number of the open round. All clocks are equal to it.
        self.version = round
        self.clocks = [round] * job.data.shards
        self.leases = Leases(job.data.shards, term)
        self.leases.start_training(now)
        self.shards = self.leases.shards
        self.workers = self.leases.workers
        self.deadlines = Deadlines(job.server)
        self.longest_heartbeat_s = self.deadlines.longest_heartbeat_s
        self._balance = Balance(job, self.leases)
        #: The length of the round that has just closed; infinite once the next has begun.
        self._round_s = math.inf

        #: train, done, failed or stopped.
        self.phase = "train"
        self.reason = ""
        self.cause: Cause = ""
        self.failure = ""

        self.staleness: Counter[int] = Counter()
        self.samples = 0
        self.loss = math.nan
        self.seconds = Seconds()
        self.train_started = now
        self.ended_at = math.nan

    def handle(self, event: ScriptEvent, now: float) -> list[ev.Effect]:
        """Handle one event at time `now` (seconds, monotonic) and return the effects in order."""
        if self.ended:
            return self._on_event_after_end(event)
        effects: list[ev.Effect] = []
        match event:
            case Planned():
                self._begin_round(event, effects, now)
            case ev.Pulled(name) if name in self.workers:
                self.leases.mark_seen(name, now)
                self.leases.mark_waiting(self.workers[name], now)
            case Summed(gradients):
                self._close_round(gradients, effects, now)
            case ev.Heartbeat(name):
                self.leases.mark_seen(name, now)
            case ev.Transferred(name, until):
                self.leases.mark_transfer(name, until)
            case ev.Joined():
                self.leases.join(event, self.longest_heartbeat_s, effects, now)
            case ev.Left(name, reason, died):
                if died and (broken := failures.record_death(self, name, reason)):
                    self._fail(broken, effects, now)
                self.leases.leave(name, reason, effects, now, died)
            case ev.Tick():
                self._on_tick(effects, now)
            case Finished(ending):
                self._end("done", ending, effects, now)
            case ev.StopRequested(reason, cause):
                self._end("stopped", Ending(cause, reason), effects, now)
            case ev.Broken() | ev.Unusable():
                self._fail(event, effects, now)
        return effects

    def _begin_round(self, planned: Planned, effects: list[ev.Effect], now: float) -> None:
        for name, shards in planned.allocation.items():
            work = []
            for shard in shards:
                state = self.shards[shard]
                if state.holder != name:
                    self.leases.move(shard, name, "by the new plan", effects, now)
                state.is_loaded = True
                state.assign(self.version)
                work.append(ev.Assignment(ev.Kind.GRADIENT, shard, state.term, self.version))
            worker = self.workers[name]
            worker.begin_turn(len(shards), now)
            # A main process that misses a round has to start again, so it gets the whole lease.
            heartbeat_s = math.inf if name == planned.main else max(_MIN_HEARTBEAT_S, self._round_s)
            worker.heartbeat_s = min(heartbeat_s, self.longest_heartbeat_s)
            effects.append(ev.Grant(name, self.version, tuple(work)))
        self._round_s = math.inf

    def _close_round(self, gradients: Sequence[ev.GradientHeader], effects: list[ev.Effect], now: float) -> None:
        self._measure_round({header.worker for header in gradients}, now)
        for header in gradients:
            self.workers[header.worker].record_push(header)
            self.shards[header.shard].record_gradient(header, now)
            self.clocks[header.shard] += 1
            self.samples += header.samples
        self.staleness[0] += len(gradients)
        self.version += 1
        loss = self.leases.mean_loss()
        if not math.isnan(loss):
            self.loss = loss
        effects.append(ev.Progress(self.version, self.version, self.loss, self.samples, now - self.train_started))

    def _measure_round(self, names: set[str], now: float) -> None:
        """Count as transfer only the time after the last process has computed its shards."""
        workers = [self.workers[name] for name in sorted(names)]
        computed_at = max(worker.waiting_since for worker in workers)
        half_s = (now - computed_at) / 2
        for worker in workers:
            computing_s = worker.waiting_since - worker.assigned_at
            turn = Seconds(computing_s, sending=half_s, receiving=half_s, waiting=computed_at - worker.waiting_since)
            worker.record_turn(turn, turn.total)
            worker.step_s = turn.total
            self._round_s = turn.total
            self.seconds.add(turn)

    def _on_tick(self, effects: list[ev.Effect], now: float) -> None:
        """End the leases of processes that are silent, stuck or far behind. The next plan leaves them out."""
        for broken in failures.expire_leases(self, effects, now):
            self._fail(broken, effects, now)
        if not self.ended:
            preemption_effects: list[ev.Effect] = []
            self._balance.preempt_stragglers(self.version, preemption_effects, now)
            effects.extend(effect for effect in preemption_effects if isinstance(effect, ev.Revoke))

    def _on_event_after_end(self, event: ScriptEvent) -> list[ev.Effect]:
        effects: list[ev.Effect] = []
        if isinstance(event, ev.Left):
            self.leases.leave(event.worker, event.reason, [], self.ended_at)
        elif isinstance(event, ev.Unusable) and self.phase != "failed":
            self._fail(event, effects, self.ended_at)
        return effects

    def _fail(self, failure: ev.Broken | ev.Unusable, effects: list[ev.Effect], now: float) -> None:
        self.failure = failure.kind
        self._end("failed", Ending("", failure.reason), effects, now)

    def _end(self, phase: str, ending: Ending, effects: list[ev.Effect], now: float) -> None:
        self.phase = phase
        self.cause, self.reason = ending
        self.ended_at = now
        effects.append(ev.End(phase, ending.reason))

    @property
    def term(self) -> int:
        """The last lease term that was issued."""
        return self.leases.term

    @property
    def ended(self) -> bool:
        """Whether the job is over."""
        return self.phase != "train"

    def next_deadline(self) -> float:
        """Return when the next Tick is due (infinity: never)."""
        return math.inf if self.ended else self.deadlines.next_check(self.workers.values())

    @property
    def step(self) -> int:
        """The number of rounds that are closed."""
        return self.version

    def late_shards(self) -> list[int]:
        """Return the shards that are being computed or have no process; all shards if there are no such shards."""
        late = [shard for shard, state in enumerate(self.shards) if state.busy or state.holder is None]
        return late or list(range(len(self.shards)))

    def waits(self, now: float) -> list[Wait]:
        """Describe at most `MAX_WAITS` shards that hold the job up: since when, and what happens next."""
        if self.ended:
            return []
        no_sites = Sites(self.job, self.leases)
        work = f"step {self.version}"
        return [
            waiting.explain_wait(self.leases, no_sites, self.deadlines, shard, work, _NO_TIME_LIMIT, now)
            for shard in waiting.longest_waits(self.leases, no_sites, self.late_shards())
        ]

    def state(self, now: float) -> EngineState | None:
        """Return what a snapshot records of the job; None after a failure, which the list of jobs records."""
        if self.phase not in ("train", "done", "stopped"):
            return None
        return EngineState(
            phase=self.phase,
            reason=self.reason,
            cause=self.cause,
            version=self.version,
            shards=tuple(record_of_shard(shard, self.version) for shard in self.shards),
            total_steps=self.total_steps,
            finished_steps=self.version,
            samples=self.samples,
            loss=self.loss,
            elapsed_s=(self.ended_at if self.ended else now) - self.train_started,
            staleness=dict(self.staleness),
        )
