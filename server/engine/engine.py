"""The consistency engine: assigns work, decides which gradients count, when θ changes and when the job ends.

`handle` is the only method that changes state. It returns effects, which the caller carries out in order. The engine
never sees arrays. It knows a gradient by its header: shard, step and a few other numbers.

The step counters serve three purposes. `clocks[s]`, the next step expected of shard s, detects duplicates, bounds how
far shards drift apart (staleness), and is all that recovery needs.

This module imports no grpc, no threading, no time and no random. The rules themselves are in neighbouring modules:
`admission` (what is accepted), `policies` (when a round closes, which shard may proceed), `deadlines` (when a worker is
dead or stuck), `validation` (when θ is scored, and which θ is the best), `stopping` (when training ends), `no_progress`
(when a job fails because no worker completes its steps), `balance` (which worker should have which shards), `sites`
(which worker has which data), `site_scoring` (how all sites score the same θ), `ranks` (the workers of a program).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from operator import attrgetter
from typing import Self

from paramserver.server.engine import admission, policies
from paramserver.server.engine import events as ev
from paramserver.server.engine.deadlines import CHECK_EVERY_S, Deadlines
from paramserver.server.engine.events import Assignment, Code, Effect, GradientHeader, Kind
from paramserver.server.engine.health.no_progress import MAX_DEATHS, explain_deaths, stalled_s, waited_s, why_give_up
from paramserver.server.engine.health.waiting import Outlook, explain_wait, late_shards, longest_waits, name_of_work
from paramserver.server.engine.leases import Leases, ShardState, WorkerState
from paramserver.server.engine.placement import ranks
from paramserver.server.engine.placement.balance import Balance
from paramserver.server.engine.placement.sites import Sites, how_to_continue
from paramserver.server.engine.scoring.site_scoring import SiteScoring
from paramserver.server.engine.scoring.validation import SiteScores, Validation
from paramserver.server.engine.state import record_of_shard, restored_shard
from paramserver.server.engine.stopping import StopRule, explain_divergence, out_of_time
from paramserver.server.engine.times import DECAY, split_turn
from paramserver.snapshots.engine_state import EngineState
from paramserver.v1.paramserver_pb2 import Wait
from paramserver.wire.job.length import steps_per_epoch, total_steps
from paramserver.wire.job.methods import Methods
from paramserver.wire.job.schema import HELD_OUT, Job, TrainSection
from paramserver.wire.job.states import Cause, Ending
from paramserver.wire.job.timing import Seconds
from paramserver.wire.tensors.sum_tree import sum_tree

#: Phases in which the job is over. A set, because every event checks it.
_ENDED = frozenset({"done", "failed", "stopped"})

#: Events that can unblock only the worker that sent them, unless the policy then lets more shards proceed.
_OF_ONE_WORKER = (ev.Pushed, ev.Pulled, ev.Heartbeat, ev.Transferred, ev.Scored)

#: Events after which all sites may be present.
_OF_SITES = (ev.Identified, ev.Failed, ev.Left, ev.Tick)


class Engine:
    """The state machine of one job: it decides who computes what, which gradients count, and when θ changes.

    The `Controller` reports each event to `handle`, together with the time, and carries out the effects that it
    returns. The engine does no I/O and holds no arrays, so a test can put it through any order of pushes and failures.

    A job passes through the phases `statistics`, `initialise` and `train`, and ends as `done`, `stopped` or `failed`.
    In training, a step of a shard takes this path:

    1. A worker pulls. Once the policy lets one of its shards proceed, the worker gets a `Grant`.
    2. The worker pushes. The engine returns `Refuse` with a reason, or `Accept` and advances the shard's clock.
    3. The engine returns `Apply`: in `sync` when the round is complete, and otherwise at once.

    Invariants:
        - Only `handle` changes state, and the same events at the same times give the same effects.
        - `clocks[s]` is the next step that shard s may push. A push of an earlier step changes nothing, so a retry
          never counts twice.
        - A shard has at most one holder, and each new lease has a higher term. A push with an old term is refused, so
          a worker that was thought dead cannot disturb its successor.
        - `version` counts the updates of θ. In `sync`, the open round has at most one gradient of each shard.
        - `state` describes θ at `version`. It leaves out the open round, whose steps are repeated after a restart.
        - A pull that must wait is a flag on its worker. It is answered by the event that lets the worker proceed.
        - After the job has ended, every push is refused.

    Args:
        job: the job, with the policy that it starts with.
        methods: the user's classes that the job names, such as a consistency policy.
        term: the last lease term that the server has issued. It fences off the leases of earlier jobs too.
    """

    def __init__(self, job: Job, methods: Methods, term: int = 0) -> None:
        self._job = job
        self._is_program = job.program is not None
        self.policy = policies.make_policy(job.train, methods, job.data.shards, job.data.sites)
        self._stop_rule = StopRule(job.stop)
        #: Replaced in every phase, because step times differ between phases.
        self._deadlines = Deadlines(job.server, self._is_program)
        #: Heartbeat interval for a worker that has just joined.
        self.longest_heartbeat_s = self._deadlines.longest_heartbeat_s
        #: statistics, initialise, train, done, failed or stopped.
        self.phase = "statistics"
        #: Why the job has ended. In phase train: why it will end once the last θ is validated.
        self.reason = ""
        self.cause: Cause = ""
        #: The `states.FailureKind` of a job that has failed.
        self.failure = ""
        #: False if the only worker is the user's own thread, whose name means nothing to the user.
        self.names_workers = True
        self.version = 0
        self.clocks = [0] * job.data.shards
        self.leases = Leases(job.data.shards, term)
        #: The shards by number and the workers by name, which `leases` changes in place.
        self.shards: list[ShardState] = self.leases.shards
        self.workers: dict[str, WorkerState] = self.leases.workers
        self.sites = Sites(job, self.leases)
        #: Set while the job waits for the sites to score θ.
        self._scoring: SiteScoring | None = None
        self._balance = Balance(job, self.leases)
        self._tree = sum_tree(job.data.shards)
        self.total_steps = 0
        #: 0 until the statistics of all shards have arrived.
        self.steps_per_epoch = 0.0
        self.validation = Validation(job, math.inf)
        self.staleness: Counter[int] = Counter()
        self.samples = 0
        #: The time of all workers in training, including those that have left. No decision depends on it.
        self.seconds = Seconds()
        self.loss = math.nan
        self.train_started = math.nan
        self.ended_at = math.nan
        #: The gradients of the open round, by shard. Only in sync mode.
        self._round: dict[int, GradientHeader] = {}
        #: The same gradients as they arrived, each alone or as the first of a sum.
        self._pushes: list[GradientHeader] = []
        #: `min(clocks)` when pulls were last answered.
        self._slowest = -1
        self._finished_steps = 0

    def state(self, now: float) -> EngineState | None:
        """Return what a restart needs at the current version; None if the job may as well start from the beginning.

        None is returned before the first θ, and after a failure, because its cause may be gone after a restart.
        """
        if self.phase not in ("train", "done", "stopped"):
            return None
        # Gradients of the open round are not in θ. Their shards repeat the step.
        open_round = self._round
        staleness = self.staleness - Counter(self.version - c.version for c in open_round.values())
        return EngineState(
            phase=self.phase,
            reason=self.reason,
            cause=self.cause,
            version=self.version,
            shards=tuple(
                record_of_shard(shard, self.clocks[i] - (i in open_round)) for i, shard in enumerate(self.shards)
            ),
            total_steps=self.total_steps,
            finished_steps=self._finished_steps,
            samples=self.samples - sum(c.samples for c in open_round.values()),
            loss=self.loss,
            elapsed_s=(self.ended_at if self.ended else now) - self.train_started,
            staleness=dict(staleness),
            flat_losses=self._stop_rule.flat_losses,
            small_gradients=self._stop_rule.small_gradients,
            validation=self.validation.state,
            sites=self.sites.chosen,
        )

    @classmethod
    def restored(cls, job: Job, methods: Methods, state: EngineState, term: int, now: float) -> Self:
        """Return an engine that continues from `state`, without workers.

        `term` must be at least as high as every lease term issued before.
        """
        engine = cls(job, methods, term)
        engine.phase, engine.reason, engine.total_steps = state.phase, state.reason, state.total_steps
        engine.cause, engine.version, engine._finished_steps = state.cause, state.version, state.finished_steps
        engine.clocks = [shard.clock for shard in state.shards]
        engine.shards[:] = [restored_shard(shard, now) for shard in state.shards]
        engine.samples, engine.loss, engine.staleness = state.samples, state.loss, Counter(state.staleness)
        engine._stop_rule = StopRule(job.stop, state.flat_losses, state.small_gradients)
        engine.steps_per_epoch = steps_per_epoch(job, [shard.rows for shard in state.shards])
        engine.validation = Validation(job, engine.steps_per_epoch, state.validation)
        engine.sites = Sites(job, engine.leases, state.sites)
        engine.train_started = now - state.elapsed_s
        engine.ended_at = now if engine.ended else math.nan
        return engine

    @property
    def term(self) -> int:
        """The last lease term that was issued."""
        return self.leases.term

    @property
    def ended(self) -> bool:
        """Whether the job is over."""
        return self.phase in _ENDED

    @property
    def is_finishing(self) -> bool:
        """Whether training is over, and the job ends once the last θ is validated."""
        return self.phase == "train" and bool(self.reason)

    @property
    def test_scores(self) -> dict[str, float]:
        """The sites' test scores for the resulting θ; empty if they have not scored it."""
        state = self.validation.state
        if self._job.returns_best and state.best_version:
            return state.best_test
        return state.test if state.version == self.version else {}

    def handle(self, event: ev.Event, now: float) -> list[Effect]:
        """Handle one event at time `now` (seconds, monotonic) and return the effects in order."""
        effects: list[Effect] = []
        if self.phase in _ENDED:
            return self._handle_after_end(event)
        match event:
            case ev.Pushed():
                worker = event.gradients[0].worker
                self.leases.mark_seen(worker, now)
                for header in event.gradients:
                    self._push(header, effects, now)
                if event.pull:
                    self._pull(worker, event.timing, now)
            case ev.Joined():
                self.leases.join(event, self._deadlines.longest_heartbeat_s, effects, now)
                self.sites.join(event)
            case ev.Identified():
                self.leases.mark_seen(event.worker, now)
                self.sites.identify(event, effects)
            case ev.Left(worker, reason, died):
                if died:
                    self._note_death(worker, reason, effects, now)
                self.leases.leave(worker, reason, effects, now, died)
                self.sites.leave(worker)
            case ev.Heartbeat(worker):
                self.leases.mark_seen(worker, now)
            case ev.Transferred(worker, until):
                self.leases.mark_transfer(worker, until)
            case ev.Pulled(worker, timing):
                self.leases.mark_seen(worker, now)
                self._pull(worker, timing, now)
            case ev.StatsReceived(worker, shard, term) | ev.Initialised(worker, shard, term):
                self.leases.mark_seen(worker, now)
                if refusal := self.check(worker, shard, term, 0):
                    effects.append(refusal)
                elif isinstance(event, ev.StatsReceived) and self.phase == "statistics":
                    self._count_rows(shard, event.rows, effects, now)
                elif isinstance(event, ev.Initialised) and self.phase == "initialise":
                    self._start_training(now)
            case ev.Scored(worker):
                self.leases.mark_seen(worker, now)
                self._score(event, effects, now)
            case ev.Replayed(header):
                self._count(header, effects, now)
            case ev.Misbehaved():
                self.leases.mark_seen(event.worker, now)
                refusal = ev.Refuse(event.worker, event.shard, event.step, Code.INVALID, event.reason, event.fault)
                self._refuse(refusal, effects, now)
            case ev.Failed(worker, reason, kind):
                self._fail(worker, reason, kind, effects, now)
            case ev.Measured(norm):
                if ending := self._stop_rule.after_update(norm):
                    self._finish(ending, effects, now)
            case ev.SearchEnded(ending) | ev.Finished(ending):
                self._finish(ending, effects, now)
            case ev.PolicyChanged(train, methods):
                self._change_policy(train, methods, effects)
            case ev.StopRequested(reason, cause):
                self._settle(effects)
                self.cause = cause
                self._end("stopped", reason, effects, now)
            case ev.Broken(reason, kind) | ev.Unusable(reason, kind):
                self._end("failed", reason, effects, now, kind)
            case ev.Tick():
                self._tick(effects, now)
        if self._is_program and self.phase == "statistics":
            self.total_steps = total_steps(self._job, ())
            self._begin("initialise")
            effects.append(ev.SkipStats())
        gathers = self.phase == "statistics" and self.sites.are_incomplete and isinstance(event, _OF_SITES)
        if gathers and (broken := self.sites.gather()) is not None:
            self._end("failed", broken.reason, effects, now, broken.kind)
        if self.phase not in _ENDED:
            self._give_work(worker if isinstance(event, _OF_ONE_WORKER) else None, event, effects, now)
        return effects

    def _give_work(self, sender: str | None, event: ev.Event, effects: list[Effect], now: float) -> None:
        """Deal out free shards, and answer the pulls that an event has unblocked."""
        before, self._slowest = self._slowest, min(self.clocks)
        term, was_unbalanced = self.leases.term, self.leases.unbalanced
        if was_unbalanced:
            self.leases.distribute(effects, now)
        # Not at every join: workers often join together.
        may_trade = self.leases.term != self._balance.traded_at and self.policy.sums
        if may_trade and self.phase != "initialise" and not isinstance(event, ev.Joined):
            self._balance.trade(effects, now)
        is_same = self._slowest == before and self.leases.term == term and not was_unbalanced
        if self._job.data.sites and self._advance_scoring(effects, now):
            is_same = False
        pulling: Iterable[str] = () if self.phase in _ENDED else self.workers
        if is_same and not self.policy.compares_all and sender is not None:
            # This event cannot have unblocked any other worker.
            pulling = (sender,)
        for name in pulling:
            self._answer_pull(name, effects, now)

    def check(self, worker: str, shard: int, term: int, step: int) -> ev.Refuse | None:
        """Return why a message about (shard, step) is refused; None if it is accepted. Changes nothing."""
        if not 0 <= shard < len(self.shards):
            reason = f"shard {shard} does not exist; the job has {len(self.shards)}"
            return ev.Refuse(worker, shard, step, Code.INVALID, reason, "unknown_shard")
        if self.phase in _ENDED:
            return ev.Refuse(worker, shard, step, Code.FENCED, f"the job is over: {self.reason}")
        return admission.check_step(
            worker, shard, term, step, self.shards[shard], self.clocks[shard], shard in self._round, self.policy
        )

    def check_gradient(self, c: GradientHeader) -> ev.Refuse | None:
        """Return why a gradient or a sum is refused, judging by its header; None if it counts. Changes nothing."""
        if not c.rest:
            return self._check_addend(c)
        return admission.check_sum(c, [self._check_addend(each) for each in (c, *c.rest)], self.policy, self._tree)

    def _check_addend(self, c: GradientHeader) -> ev.Refuse | None:
        refusal = self.check(c.worker, c.shard, c.term, c.step)
        if refusal is not None:
            return refusal
        if self.is_finishing:
            return ev.Refuse(c.worker, c.shard, c.step, Code.SUPERSEDED, f"training is over: {self.reason}")
        if self.phase != "train":
            reason = f"the job is in its {self.phase} phase, not training"
            return ev.Refuse(c.worker, c.shard, c.step, Code.INVALID, reason, "numbers")
        most = None if self._is_program else self.shards[c.shard].rows * self._job.train.local_steps
        return admission.check_numbers(c, self.version, most, self.policy)

    def next_deadline(self) -> float:
        """Return when the next Tick is due (infinity: never)."""
        if self.ended:
            return math.inf
        # Stuck workers and shards without a worker are found at the next check.
        deadlines = [self._deadlines.checked_at + CHECK_EVERY_S]
        deadlines += [w.last_seen + self._deadlines.silence_s(w) for w in self.workers.values() if w.alive]
        if self.phase == "train" and not self.is_finishing and self._job.stop.max_seconds:
            deadlines.append(self.train_started + self._job.stop.max_seconds)
        return min(deadlines)

    def waits(self, now: float) -> list[Wait]:
        """Describe at most `MAX_WAITS` shards that hold the job up: since when, and what happens next."""
        if self.ended:
            return []
        what = name_of_work(self.phase, min(self.clocks), self.is_finishing, self._scoring is not None)
        if self.phase == "train" and self.policy.enough and not (self.is_finishing or self._scoring):
            what += f" ({len(self._round)} gradients have arrived, {self.policy.enough} close the round)"
        leases, sites, outlook = self.leases, self.sites, self._outlook(now)
        chosen = longest_waits(leases, sites, self.late_shards())
        if self._is_program:
            waits = [ranks.explain_wait(self._job, leases, shard, what, now) for shard in chosen]
            # Without ranks, several shards can wait for the same worker.
            return list({wait.reason: wait for wait in waits}.values())
        return [explain_wait(leases, sites, self._deadlines, shard, what, outlook, now) for shard in chosen]

    def why_hanging(self, name: str, now: float) -> str:
        """Return why the process of a worker should be restarted; empty unless it is overdue with a step."""
        worker = self.workers.get(name)
        if self.phase != "train" or worker is None or worker.failure or worker.loads_data or not worker.assigned:
            return ""
        if not self._deadlines.is_overdue(worker, now):
            return ""
        took_s = now - worker.assigned_at
        return f"worker {name} hangs: it has computed for {took_s:.1f} s (if it needs this long, raise server.stuck_s)"

    def late_shards(self) -> list[int]:
        """Return the shards that hold the job up."""
        if self._scoring is not None:
            return self._scoring.late_shards()
        return [*self.validation.shards] if self.is_finishing else late_shards(self.phase, self.shards, self.clocks)

    def _outlook(self, now: float, is_running: bool = True) -> Outlook:
        leases, deadlines, shards = self.leases, self._deadlines, range(len(self.shards))
        # Without sites, the last validation has only one shard, which cannot be left out.
        has_backups = self.phase == "train" and (not self.is_finishing or self._job.data.sites > 0)
        # After a switch to sync, shards that are ahead cannot stand in for the others.
        slowest = min(self.clocks)
        in_round = [s for s in shards if self.clocks[s] - (s in self._round) == slowest]
        needed = shards if self.is_finishing or self._scoring else in_round
        stalled = stalled_s(leases, deadlines, needed, self.policy.enough if has_backups else 0, now)
        way = ""
        if self.sites.chosen:
            gone = {self.sites.name_of(s) for s in shards if waited_s(leases, deadlines, s, now) >= 0}
            way = how_to_continue(self._job, len(gone), is_running, has_backups and len(in_round) == len(shards))
        return Outlook(self._job.server.absent_s, stalled, way)

    def _handle_after_end(self, event: ev.Event) -> list[Effect]:
        if isinstance(event, ev.Pushed):
            refusals = (self.check(c.worker, c.shard, c.term, c.step) for c in event.gradients)
            return [refusal for refusal in refusals if refusal]
        if isinstance(event, ev.Left):
            self.leases.leave(event.worker, event.reason, [], self.ended_at)
        if isinstance(event, ev.Measured):
            # The last update counts if the job is made longer.
            self._stop_rule.after_update(event.gradient_norm)
        effects: list[Effect] = []
        if isinstance(event, ev.Unusable) and self.phase != "failed":
            is_diverged = event.kind == "not_finite"
            reason = explain_divergence(self._job, self.version, event.reason) if is_diverged else event.reason
            self._end("failed", reason, effects, self.ended_at, event.kind)
        return effects

    def _pull(self, worker: str, timing: ev.Timing | None, now: float) -> None:
        state = self.workers.get(worker)
        if state is None:
            return
        if state.assigned and not state.is_waiting:
            self._measure_turn(state, timing, now)
        if state.stuck:
            state.stuck = False
            self.leases.unbalanced = True
        if not state.is_waiting:
            state.is_waiting, state.waiting_since = True, now
        for shard in state.shards:
            self.shards[shard].busy = False

    def _measure_turn(self, worker: WorkerState, timing: ev.Timing | None, now: float) -> None:
        self._deadlines.measure_turn(worker, now)
        turn, is_training = split_turn(worker.waited_s, worker.assigned_at, timing, now), self.phase == "train"
        self._balance.measure(worker, turn, is_training, now)
        if is_training:
            worker.turn_s = now - worker.assigned_at
            self.seconds.add(turn)
            worker.seconds.add(turn)
            worker.recent.add(turn, DECAY)

    def _count_rows(self, shard: int, rows: int, effects: list[Effect], now: float) -> None:
        state = self.shards[shard]
        state.busy, state.is_loaded, state.rows, state.deaths = False, True, rows, 0
        if all(shard.rows for shard in self.shards):
            sizes = [shard.rows for shard in self.shards]
            self.total_steps = total_steps(self._job, sizes)
            self.steps_per_epoch = steps_per_epoch(self._job, sizes)
            self.validation = Validation(self._job, self.steps_per_epoch)
            self._begin("initialise")
            self._balance.choose_nearest(effects, now)
            effects.append(ev.CombineStats())

    def _start_training(self, now: float) -> None:
        self._begin("train")
        self.train_started = now
        for shard in self.shards:
            shard.busy, shard.is_reserved, shard.since, shard.deaths = False, False, now, 0

    def _begin(self, phase: str) -> None:
        self.phase = phase
        self._deadlines = Deadlines(self._job.server, self._is_program)
        for worker in self.workers.values():
            worker.step_s, worker.assigned = 0.0, 0

    def _push(self, c: GradientHeader, effects: list[Effect], now: float) -> None:
        refusal = self.check_gradient(c)
        if refusal is not None:
            self._refuse(refusal, effects, now)
            return
        effects.append(ev.Accept(c.shard, c.step))
        worker = self.workers[c.worker]
        worker.pushes, worker.sums = worker.pushes + 1 + len(c.rest), worker.sums + 1
        self._count(c, effects, now)

    def _count(self, c: GradientHeader, effects: list[Effect], now: float) -> None:
        for each in (c, *c.rest):
            shard = self.shards[each.shard]
            shard.busy, shard.is_loaded, shard.since, shard.deaths = False, True, now, 0
            shard.loss, shard.samples, shard.denominator = each.loss, each.samples, each.denominator
            self.clocks[each.shard] += 1
            self.samples += each.samples
            self.staleness[self.version - each.version] += 1
            if self.policy.rounds:
                self._round[each.shard] = each
        if not self.policy.rounds:
            self._apply((c,), effects)
        else:
            self._pushes.append(c)
            if policies.closes_round(self.policy, self.clocks, c.step, len(self._round)):
                self._close_round(c.step, effects)
                if self.policy.sums:
                    self._balance.plan(effects, now)
        if min(self.clocks) > self._finished_steps:
            self._finished_steps += 1
            self._finish_step(effects, now)

    def _close_round(self, step: int, effects: list[Effect]) -> None:
        """Apply the open round. Shards that are missing from it continue with the next step."""
        for s, shard in enumerate(self.shards):
            if self.clocks[s] == step:
                self.clocks[s] += 1
                shard.missed, shard.loss, shard.samples, shard.deaths = shard.missed + 1, math.nan, 0, 0
        # In shard order, so that the bits do not depend on the order of arrival.
        gradients = tuple(sorted(self._pushes, key=attrgetter("shard")))
        self._round.clear()
        self._pushes.clear()
        self._apply(gradients, effects)

    def _change_policy(self, train: TrainSection, methods: Methods, effects: list[Effect]) -> None:
        """Continue under another policy from the current θ.

        Gradients that are in the open round or still being computed do not count. So a switch never changes θ, and
        costs each shard at most one step.
        """
        self._job = self._job.model_copy(update={"train": train})
        self.policy = policies.make_policy(train, methods, len(self.shards), self._job.data.sites)
        self.staleness -= Counter(self.version - c.version for c in self._round.values())
        for c in self._round.values():
            self.clocks[c.shard] -= 1
            self.samples -= c.samples
            reason = f"step {c.step} of shard {c.shard} is taken back: the policy is now {self.policy.name}"
            effects.append(ev.Refuse(c.worker, c.shard, c.step, Code.STALE, reason))
        self._round.clear()
        self._pushes.clear()
        self._balance.reset()
        for shard in self.shards:
            shard.recalled = shard.busy and self.phase == "train"
        effects.append(ev.SwitchPolicy(train))

    def _apply(self, gradients: tuple[GradientHeader, ...], effects: list[Effect]) -> None:
        self.version += 1
        # Reset here, not on arrival: if the round is rolled back, the shard has still missed the earlier steps.
        for c in ev.addends(gradients):
            self.shards[c.shard].missed = 0
        # With rounds, the step equals the version. Without rounds, one step is as many updates as there are shards.
        step = 1 + (sum(self.clocks) - 1) // len(self.shards)
        effects.append(ev.Apply(self.version, step, gradients))

    def _finish_step(self, effects: list[Effect], now: float) -> None:
        """Report that every shard has completed one more step, and end the job if it was the last."""
        # The workers of a private job do not report their loss.
        before, self.loss = self.loss, math.nan if self._job.privacy else self.leases.mean_loss()
        # A step has no loss if all its targets are ignored.
        if math.isnan(self.loss) or (self._job.optimizer.uses_line_search and before < self.loss):
            self.loss = before
        elapsed_s = now - self.train_started
        effects.append(ev.Progress(self._finished_steps, self.version, self.loss, self.samples, elapsed_s))
        uses_line_search = self._job.optimizer.uses_line_search
        if ending := self._stop_rule.after_step(
            self._finished_steps, self.total_steps, before, self.loss, uses_line_search
        ):
            self._finish(ending, effects, now)

    def _score(self, scored: ev.Scored, effects: list[Effect], now: float) -> None:
        """Take the scores of θ, unless they are late or duplicates."""
        if self.check(*scored[:4]) is not None:
            return
        data = self._job.data
        if data.sites and (missing := [key for key in HELD_OUT if getattr(data, key) and getattr(scored, key) is None]):
            reason = f"the scores of a site lack the sums over its {missing[0]} data"
            self._refuse(
                ev.Refuse(scored.worker, scored.shard, scored.step, Code.INVALID, reason, "numbers"), effects, now
            )
        elif self._scoring is not None:
            self.shards[scored.shard].deaths = 0
            self._scoring.add(scored)
        elif not data.sites and self.validation.expects(scored, self.version, self.is_finishing):
            self.shards[scored.shard].deaths = 0
            self._record_scores(scored, effects, now)

    def _advance_scoring(self, effects: list[Effect], now: float) -> bool:
        """Begin or end the pause in which sites score θ. Return whether waiting workers may now have work."""
        if self._scoring is None:
            is_due = self.phase == "train" and (self.is_finishing or self.validation.is_due(self._slowest))
            if not (is_due and self.validation.is_unscored(self.version)):
                return False
            self._scoring = SiteScoring(self.validation.shards, self.leases)
        if self._scoring.begin(self.version, may_change=not (self.policy.rounds or self.is_finishing)):
            return True
        if not self._scoring.is_complete(self.policy.enough and self._job.train.backup_workers, self._deadlines, now):
            return False
        scored, of_sites = self._scoring.combine(self._slowest, self.sites, effects)
        self._scoring = None
        self._record_scores(scored, effects, now, of_sites)
        return True

    def _record_scores(
        self, scored: ev.Scored, effects: list[Effect], now: float, of_sites: SiteScores | None = None
    ) -> None:
        """Record the scores of θ, and end the job if they were the last."""
        if self.is_finishing and self._job.optimizer.uses_line_search and scored.version != self.version:
            # The search ended after these scores were asked for. A job that continues at this step never has them.
            return
        if fault := self.validation.why_incomplete(scored):
            self._end("failed", fault, effects, now, "job")
            return
        # A longer search would score its next trial at this step, not the settled θ.
        is_regular = self.validation.is_due(scored.step) and not self._job.optimizer.uses_line_search
        is_extra = self.is_finishing and scored.version == self.version and not is_regular
        if self.validation.record(scored, is_extra, of_sites):
            effects.append(ev.Keep(scored.version, is_extra))
        if self._job.data.validation:
            effects.append(ev.Validated(scored, self.validation.epochs(scored.step), now - self.train_started))
        if self.is_finishing and self.validation.is_unscored(self.version):
            # These were the scores of an earlier θ.
            return
        if ending := Ending(self.cause, self.reason) if self.reason else self.validation.why_stop():
            self._settle(effects)
            self.cause = ending.cause
            self._end("done", ending.reason, effects, now)

    def _refuse(self, refusal: ev.Refuse, effects: list[Effect], now: float) -> None:
        effects.append(refusal)
        state = self.workers.get(refusal.worker)
        # An earlier gradient in the same message may have ended the job.
        if state is None or self.ended:
            return
        state.rejected[refusal.fault or refusal.code.value] += 1
        if refusal.code is not Code.INVALID:
            return
        if refusal.shard in state.shards:
            self.shards[refusal.shard].busy = False
        state.faults += 1
        if state.faults >= self._job.server.max_bad_pushes:
            kind = "not_finite" if refusal.fault == "not_finite" else ""
            self._fail(refusal.worker, f"{state.faults} bad pushes, the last: {refusal.reason}", kind, effects, now)

    def _fail(self, worker: str, reason: str, kind: str, effects: list[Effect], now: float) -> None:
        """Bar a worker from this job; the job fails if the other workers cannot complete it."""
        state = self.workers.get(worker)
        if state is None:
            return
        state.failure = reason
        self.leases.revoke_all(worker, f"worker {worker} failed: {reason}", effects, now)
        state.alive = True
        if self._job.data.sites and not state.accepts:
            # It belongs to no site yet. A site whose disk is not mounted after a reboot must not end the job.
            self.sites.note_failure(worker, kind)
            return
        unreadable = self.leases.unreadable()
        # Backup workers do not help before training.
        enough = self.policy.enough if self.phase == "train" else 0
        is_stalled = len(self.shards) - len(unreadable) < (enough or len(self.shards))
        if not is_stalled and any(w.usable for w in self.workers.values()):
            return
        if self.sites.chosen and state.accepts:
            cause = f"site {self.sites.name_of(min(state.accepts))}, "
        elif any(w.usable for w in self.workers.values()):
            cause = f"every worker that can read shard {unreadable[0]} has failed; "
        else:
            cause = ""
        reason = f"worker {worker}: {reason}" if self.names_workers else reason
        # If all workers find values that are not finite, the shard is not the cause.
        is_diverged = kind == "not_finite"
        reason = explain_divergence(self._job, self.version, reason) if is_diverged else cause + reason
        self._end("failed", reason, effects, now, kind)

    def _tick(self, effects: list[Effect], now: float) -> None:
        limit_s = self._job.stop.max_seconds
        # Use the same sum as `next_deadline`: a difference could round down, and the tick would repeat at once.
        if self.phase == "train" and not self.is_finishing and limit_s and now >= self.train_started + limit_s:
            self._finish(out_of_time(limit_s), effects, now)
            if self.ended:
                return
        self._deadlines.measure(self.workers.values(), now)
        punctual = self._deadlines.punctual(self.workers, now)
        for name, worker in self.workers.items():
            if reason := self._deadlines.why_silent(name, worker, now):
                self._note_death(name, reason, effects, now)
                self.leases.revoke_all(name, reason, effects, now)
            elif reason := self._deadlines.why_stuck(name, self.leases, punctual, now):
                self.leases.revoke_all(name, reason, effects, now)
                worker.alive = worker.stuck = True
        if self.policy.sums and self.phase == "train" and not self.is_finishing:
            self._balance.overtake(self.version, effects, now)
            self._balance.plan(effects, now)
        for shard in self.shards:
            # The first tick starts the timeout for shards without a worker.
            shard.since = shard.since or now
        if not self.ended and (reason := self._why_give_up(now)):
            self._end("failed", reason, effects, now)

    def _why_give_up(self, now: float) -> str:
        needed = list(range(len(self.shards)))
        if self.is_finishing or self._scoring:
            needed = self.late_shards()
        elif self.phase == "train":
            needed = [s for s in needed if self.clocks[s] < self.total_steps]
        return why_give_up(self.leases, self.sites, self._deadlines, needed, self._outlook(now, False), now)

    def _note_death(self, worker: str, reason: str, effects: list[Effect], now: float) -> None:
        """Count a death against the shards that the worker was computing; end the job if a step has killed too many."""
        state = self.workers.get(worker)
        if state is None:
            return
        for shard in sorted(s for s in state.shards if self.shards[s].busy):
            self.shards[shard].deaths += 1
            validates = state.validates and shard in self.validation.shards
            what = name_of_work(self.phase, self.clocks[shard], self.is_finishing, validates)
            state.lost_at = state.lost_at or what
            # A program is restarted by its user, who sees why it has died.
            if self.shards[shard].deaths >= MAX_DEATHS and not self.ended and not self._is_program:
                self._end("failed", explain_deaths(what, shard, worker, reason), effects, now)

    def _finish(self, ending: Ending, effects: list[Effect], now: float) -> None:
        """End training. The job ends at once or, if it has validation data, after the last θ is scored."""
        self._settle(effects)
        if not self.validation.is_unscored(self.version):
            self.cause = ending.cause
            self._end("done", ending.reason, effects, now)
        elif not self.reason:
            self.cause, self.reason = ending

    def _settle(self, effects: list[Effect]) -> None:
        """At the end of training, return to the best θ of a searching optimizer, whose last θ may be a trial."""
        if self._job.optimizer.uses_line_search and self.version and self.phase == "train" and not self.is_finishing:
            self.version += 1
            effects.append(ev.Settle(self.version))

    def _end(self, phase: str, reason: str, effects: list[Effect], now: float, kind: str = "") -> None:
        self.phase, self.reason, self.failure, self.ended_at = phase, reason, kind, now
        if phase == "failed":
            self.cause = ""
        for s in self.validation.shards if self.sites.chosen else ():
            if (shard := self.shards[s]).missed and shard.holder is None:
                effects.append(ev.Warn(f"site {self.sites.name_of(s)} was away for the last {shard.missed} steps"))
        effects.append(ev.End(phase, reason))

    def _answer_pull(self, name: str, effects: list[Effect], now: float) -> None:
        """Give work to a worker whose pull is parked, if the phase and the policy allow it."""
        worker = self.workers.get(name)
        if worker is None or not (worker.is_waiting and worker.usable):
            return
        assignments = [] if self._scoring else self._next_work(worker)
        worker.validates = (shard := self._validating_shard(worker, assignments)) is not None
        if shard is not None:
            assignments.insert(0, Assignment(Kind.VALIDATION, shard, self.shards[shard].term, self.clocks[shard]))
        if not assignments:
            return
        worker.waited_s = now - max(worker.waiting_since, self.train_started) if self.phase == "train" else 0.0
        worker.is_waiting, worker.assigned_at, worker.sums = False, now, 0
        worker.assigned = -(-len(assignments) // worker.processes)
        worker.loads_data = not all(self.shards[assignment.shard].is_loaded for assignment in assignments)
        for assignment in assignments:
            state = self.shards[assignment.shard]
            state.busy, state.recalled, state.assigned_step = True, False, assignment.step
        heartbeat_s = self._deadlines.heartbeat_of(worker)
        changed = None if heartbeat_s == worker.heartbeat_s else heartbeat_s
        worker.heartbeat_s = heartbeat_s
        effects.append(ev.Grant(name, self.version, tuple(assignments), changed, self.policy.sums))

    def _next_work(self, worker: WorkerState) -> list[Assignment]:
        """Return a worker's next assignments; empty if it has to wait."""
        shards = self.shards
        if self.phase == "statistics":
            unknown = [s for s in sorted(worker.shards) if not shards[s].rows]
            return [Assignment(Kind.STATISTICS, s, shards[s].term, 0) for s in unknown[: worker.processes]]
        if self.phase == "initialise":
            first = ranks.initialising_shard(self._job, self.leases, worker)
            return [] if first is None else [Assignment(Kind.INITIAL, first, shards[first].term, 0)]
        ready = [(self.clocks[s], s) for s in worker.shards if self._may_start(s)]
        if not ready:
            return []
        ready.sort()
        if not self.policy.rounds:
            # Every step gets the newest θ.
            ready = ready[: worker.processes]
        elif unloaded := [s for _, s in ready if not shards[s].is_loaded][: worker.processes]:
            # Loading can take long. Shards that are not loaded yet can still move to a worker that joins meanwhile.
            ready = [(clock, s) for clock, s in ready if shards[s].is_loaded or s in unloaded]
        return [Assignment(Kind.GRADIENT, s, shards[s].term, clock) for clock, s in ready]

    def _validating_shard(self, worker: WorkerState, assignments: list[Assignment]) -> int | None:
        """Return the shard for which a worker scores θ before these assignments; None if it does not score θ."""
        if self._job.data.sites:
            return None if self._scoring is None else self._scoring.shard_of(worker)
        if self.is_finishing:
            return 0 if 0 in worker.shards else None
        # Validate only once the shard may proceed. In rounds, θ is then the version that this step uses.
        has_shard = any((a.kind, a.shard) == (Kind.GRADIENT, 0) for a in assignments)
        return 0 if has_shard and self.validation.is_due(self.clocks[0]) else None

    def _may_start(self, shard: int) -> bool:
        is_left = not self.is_finishing and self.clocks[shard] < self.total_steps
        return is_left and self.policy.may_start(shard, self.clocks, self._slowest)
