"""The engine, compared with a naive model: each assigned gradient counts once, and no other gradient counts.

The model does not know how the engine decides. It tracks the open assignments. From those it derives which gradients
must count, which updates θ must get, and which workers may get work.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from paramserver.server.engine import events as ev
from paramserver.server.engine.deadlines import HEARTBEATS_PER_LEASE
from paramserver.server.engine.engine import Engine
from paramserver.server.engine.events import Assignment, Code, GradientHeader, Kind
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.schema import Job
from tests.support.oracles.tree_order import tree_sum
from tests.support.server.engine import training_loss

LEASE_S = 10.0
STUCK_S = 20.0
MAX_BAD_PUSHES = 3
NAMES = [f"w{i}" for i in range(6)]
ROWS = 50

#: The next action of a connected worker. Most of the time it works.
ACTIONS = ["work"] * 12 + ["work and pull"] * 20 + ["pull"] * 8 + ["heartbeat", "heartbeat", "leave", "fail"]


#: The fields in which a gradient may differ from its assignment.
CHANGES = ["next round", "later", "earlier", "term", "version", "shard", "samples", "loss"]


class Ticket(NamedTuple):
    """An assignment as its worker received it."""

    worker: str
    version: int
    assignment: Assignment


class PolicyChoice(NamedTuple):
    """The keys of a job that make its policy."""

    mode: str
    backup_workers: int
    staleness: int
    max_delay: int


def policies() -> st.SearchStrategy[PolicyChoice]:
    return st.builds(
        PolicyChoice,
        mode=st.sampled_from(["sync", "sync", "async", "ssp"]),
        backup_workers=st.sampled_from([0, 0, 1, 2, 3]),
        staleness=st.integers(0, 3),
        max_delay=st.sampled_from([0, 0, 1, 2, 5]),
    )


def subtrees(shards: int) -> set[tuple[int, int]]:
    """Return the first shard and the length of every sum of several shards that the order of addition allows."""
    found = set()
    tree_sum([0] * shards, lambda values, first, count: found.add((first, count)) or values)  # type: ignore[func-returns-value]
    return found


def as_sum(gradients: list[GradientHeader]) -> GradientHeader:
    return gradients[0]._replace(summed_with=tuple(gradients[1:]))


class Naive:
    """The behaviour required of any engine, derived only from events and effects and kept in plain dicts."""

    def __init__(self, policy: PolicyChoice, shards: int, total: int) -> None:
        self.policy, self.shards, self.total = policy, shards, total
        self.open: dict[int, Ticket] = {}
        #: Shards whose open assignment was made under an earlier policy.
        self.recalled: set[int] = set()
        #: The gradients that closed rounds left out.
        self.missed: set[tuple[int, int]] = set()
        #: Shards that are ahead keep their lead if the bound is lowered.
        self.highest_staleness = policy.staleness
        self.counted: dict[tuple[int, int], GradientHeader] = {}
        #: The gradients and sums that have counted, as they came, by their first shard and step.
        self.pushes: dict[tuple[int, int], GradientHeader] = {}
        self.processes: dict[str, int] = {}
        self.applied: list[tuple[int, int]] = []
        self.version = 0
        self.rows: dict[int, int] = {}
        self.initialised = False
        self.over = ""
        self.connected: dict[str, frozenset[int] | None] = {}
        self.last_heard: dict[str, float] = {}
        self.silent: set[str] = set()
        #: The heartbeat interval that each worker was given.
        self.heartbeat_s: dict[str, float] = {}
        #: The time since which each worker's pull is due.
        self.owes_since: dict[str, float] = {}
        self.stuck: set[str] = set()
        #: The shards that each worker can read, including workers that have left.
        self.readers: dict[str, frozenset[int] | None] = {}
        self.failed: set[str] = set()
        self.invalid: dict[str, int] = defaultdict(int)
        self.asked: set[str] = set()
        self.last_lease: dict[int, tuple[int, str]] = {}
        self.revoked: set[tuple[int, int]] = set()
        #: Whether the final loss has begun, and the shards that have sent theirs.
        self.is_scoring = False
        self.scored: set[int] = set()

    @property
    def training(self) -> bool:
        return self.initialised and not self.over

    def usable(self) -> list[str]:
        return [w for w in self.connected if w not in self.silent | self.failed | self.stuck]

    def is_hopeless(self) -> bool:
        """Can too many shards be read only by workers that have failed?"""
        lost = 0
        for shard in range(self.shards):
            may = [w for w, accepts in self.readers.items() if accepts is None or shard in accepts]
            lost += bool(may) and all(w in self.failed for w in may)
        return lost > (self.policy.backup_workers if self.policy.mode == "sync" and self.initialised else 0)

    def end_without_workers(self) -> str:
        """A job that lacks only its final loss is done without it."""
        return "done" if self.is_scoring else "failed"

    def clock(self, shard: int) -> int:
        return sum(1 for settled_shard, _ in [*self.counted, *self.missed] if settled_shard == shard)

    def slowest(self) -> int:
        return min(self.clock(s) for s in range(self.shards))

    def ahead_allowed(self, shard: int) -> bool:
        lead = self.clock(shard) - self.slowest()
        return lead <= self.allowed_lead(self.policy.staleness)

    def allowed_lead(self, staleness: int) -> int:
        """How many steps ahead of the slowest shard may another one begin a step?"""
        tenth = (self.total - self.slowest()) // 10
        return {"sync": 0, "ssp": staleness, "async": max(staleness, tenth)}[self.policy.mode]

    def may_read(self, worker: str, shard: int) -> bool:
        accepts = self.connected[worker]
        return accepts is None or shard in accepts

    @property
    def allows_sums(self) -> bool:
        return self.policy.mode == "sync" and not self.policy.backup_workers

    @property
    def allows_moves(self) -> bool:
        return self.allows_sums or self.policy.mode != "sync"

    def must_count(self, c: GradientHeader) -> bool:
        """A sum counts if it is allowed, and each of its gradients would count."""
        is_allowed = not c.summed_with or (
            self.allows_sums and (c.shard, 1 + len(c.summed_with)) in subtrees(self.shards)
        )
        return is_allowed and all(map(self.is_expected, (c, *c.summed_with)))

    def is_expected(self, c: GradientHeader) -> bool:
        """A gradient counts if exactly this was assigned to exactly this worker and is still open."""
        ticket = self.open.get(c.shard)
        return (
            self.training
            and self.slowest() < self.total
            and c.worker not in self.failed
            and ticket is not None
            and ticket.worker == c.worker
            and ticket.assignment == Assignment(Kind.GRADIENT, c.shard, c.term, c.step)
            and c.shard not in self.recalled
            and c.step == self.clock(c.shard)
            and self.is_fresh(c)
            and 1 <= c.samples <= ROWS
            and math.isfinite(c.loss)
        )

    def is_fresh(self, c: GradientHeader) -> bool:
        if self.policy.mode == "sync":
            return c.version == self.version
        return 0 <= self.version - c.version <= (self.policy.max_delay or math.inf)

    def switch(self, policy: PolicyChoice) -> None:
        """Discard the gradients that are not applied yet, and those still being computed."""
        self.counted = {name: c for name, c in self.counted.items() if name in self.applied}
        self.pushes = {name: c for name, c in self.pushes.items() if name in self.applied}
        self.recalled = set(self.open) if self.training else set()
        self.policy = policy
        self.highest_staleness = max(self.highest_staleness, policy.staleness)

    def count(self, c: GradientHeader) -> list[tuple[int, tuple[GradientHeader, ...]]]:
        """Count a gradient; return the updates of θ that must follow, as (version, gradients)."""
        self.pushes[c.shard, c.step] = c
        for each in (c, *c.summed_with):
            self.counted[each.shard, each.step] = each
            del self.open[each.shard]
        if self.policy.mode == "sync":
            round_now = {(s, c.step) for s in range(self.shards)} - set(self.applied)
            together = tuple(self.pushes[name] for name in sorted(round_now & set(self.pushes)))
            absent = round_now - set(self.counted)
            if absent and (self.policy.backup_workers == 0 or len(together) < self.shards - self.policy.backup_workers):
                return []
            self.missed |= absent
        else:
            together = (c,)
        self.version += 1
        return [(self.version, together)]


class EngineMachine(RuleBasedStateMachine):
    """One engine with workers that join, leave, sleep, and send invalid or duplicate messages."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 100.0
        self.tickets: list[Ticket] = []
        self.pushed: list[GradientHeader] = []
        self.in_hand: dict[str, list[Ticket]] = defaultdict(list)
        #: True while an event is checked, so that the teardown does not hide a failure.
        self.checking = False
        self.is_dealt_by_speed = False

    @initialize(
        policy=policies(),
        shards=st.integers(1, 6),
        total=st.integers(1, 8),
        more_in_async=st.sampled_from([0, 9, 19]),
        first_term=st.sampled_from([0, 7]),
        workers=st.integers(0, 4),
        started=st.booleans(),
        processes=st.sampled_from([1, 1, 2, 4]),
    )
    def begin(
        self,
        policy: PolicyChoice,
        shards: int,
        total: int,
        first_term: int,
        workers: int,
        started: bool,
        processes: int,
        more_in_async: int = 0,
    ) -> None:
        if policy.mode == "async":
            # Only a job of ten steps or more has a lead above `staleness`.
            total += more_in_async
        policy = policy._replace(backup_workers=min(policy.backup_workers, shards - 1))
        self.engine = Engine(make_job(policy, shards, total), BUILT_IN, first_term)
        self.first_term = first_term
        self.model = Naive(policy, shards, total)
        for name in NAMES[:workers]:
            self.join(name, None, processes)
        # Half of the runs skip ahead to training.
        if started and workers:
            self.bring_to_training()

    def feed(self, event: ev.Event) -> list[ev.Effect]:
        """Pass an event to the engine and the model, and compare the results."""
        model = self.model
        over, failed = model.over, set(model.failed)
        self.checking = True
        effects = self.engine.handle(event, self.now)
        if isinstance(event, ev.Pushed):
            self.check_gradients(event, effects)
        else:
            assert not any(isinstance(e, ev.Accept | ev.Apply) for e in effects)
            for effect in effects:
                self.check(event, effect)
        if over:
            assert all(isinstance(e, ev.Refuse) for e in effects)
        elif model.failed > failed and (not model.usable() or model.is_hopeless()):
            assert model.over == model.end_without_workers(), "nobody is left to do the job"
        self.checking = False
        return effects

    def check_gradients(self, event: ev.Pushed, effects: list[ev.Effect]) -> None:
        """Check that the gradients of a message are handled in order, each after the previous one's effects."""
        model = self.model
        answers = [index for index, effect in enumerate(effects) if isinstance(effect, ev.Accept | ev.Refuse)]
        assert len(answers) == len(event.gradients)
        assert answers[:1] == [0]
        ends = [*answers[1:], len(effects)]
        for c, start, end in zip(event.gradients, answers, ends, strict=True):
            expected = []
            if model.must_count(c):
                assert effects[start] == ev.Accept(c.shard, c.step)
                expected = model.count(c)
                model.applied += [
                    (a.shard, a.step)
                    for _, together in expected
                    for first in together
                    for a in (first, *first.summed_with)
                ]
            else:
                refusal = effects[start]
                assert isinstance(refusal, ev.Refuse)
                self.check_refusal(c, refusal)
            if end == len(effects) and event.pull and not model.over:
                self.give_up(c.worker)
            follows = effects[start:end]
            assert [(e.version, e.gradients) for e in follows if isinstance(e, ev.Apply)] == expected
            for effect in follows:
                self.check(event, effect)

    def check_refusal(self, c: GradientHeader, refusal: ev.Refuse) -> None:
        model = self.model
        assert (refusal.worker, refusal.shard, refusal.step) == (c.worker, c.shard, c.step)
        if c.summed_with and not model.over:
            # A worker ignores DUPLICATE, so that is the answer only if nothing in the sum is still needed.
            is_settled = all(
                each.shard < model.shards and each.step < model.clock(each.shard) for each in (c, *c.summed_with)
            )
            assert is_settled or refusal.code is not Code.DUPLICATE
            if all((each.shard, each.step) in model.counted for each in (c, *c.summed_with)):
                assert refusal.code is Code.DUPLICATE
            if all(map(model.is_expected, (c, *c.summed_with))):
                assert refusal.code is Code.INVALID
        elif not 0 <= c.shard < model.shards:
            assert refusal.code is Code.INVALID
        elif model.over:
            assert refusal.code is Code.FENCED
        elif (c.shard, c.step) in model.counted:
            assert refusal.code is Code.DUPLICATE
        elif (c.shard, c.step) in model.missed:
            is_last = c.step == model.clock(c.shard) - 1
            assert refusal.code in ([Code.SUPERSEDED] if is_last else [Code.SUPERSEDED, Code.DUPLICATE])
        elif c.worker in model.failed or (c.shard, c.term) in model.revoked:
            assert refusal.code is Code.FENCED
        else:
            late = [Code.SUPERSEDED] if model.slowest() == model.total else []
            assert refusal.code in (Code.FENCED, Code.GAP, Code.STALE, Code.INVALID, *late)
        if refusal.code is Code.STALE and not c.summed_with:
            assert c.shard in model.recalled or model.version - c.version > model.policy.max_delay > 0
        # An invalid push uses up only the assignment of its sender.
        ticket = model.open.get(c.shard)
        if refusal.code is Code.INVALID and ticket is not None and ticket.worker == c.worker:
            self.forget(ticket)

    def give_up(self, worker: str) -> None:
        """A pull abandons the assignments that the worker has not pushed."""
        self.model.asked.add(worker)
        self.model.stuck.discard(worker)
        for shard in [s for s, ticket in self.model.open.items() if ticket.worker == worker]:
            del self.model.open[shard]

    def check(self, event: ev.Event, effect: ev.Effect) -> None:
        model = self.model
        match effect:
            case ev.Grant(worker, version, assignments, heartbeat_s, sums):
                assert sums == model.allows_sums
                if heartbeat_s is not None:
                    assert 0.5 <= heartbeat_s <= LEASE_S / HEARTBEATS_PER_LEASE
                    model.heartbeat_s[worker] = heartbeat_s
                model.owes_since[worker] = self.now
                assert worker in model.usable()
                assert worker in model.asked, "nobody is answered who did not ask"
                assert assignments
                assert version == model.version
                model.asked.discard(worker)
                for assignment in assignments:
                    self.check_assignment(worker, version, assignment)
                if model.initialised and model.policy.mode != "sync":
                    assert len(assignments) <= model.processes[worker], "each step deserves a θ as fresh as can be"
            case ev.Refuse(worker, _, _, code, reason):
                assert reason
                if code is Code.INVALID and isinstance(event, ev.Pushed | ev.Misbehaved) and not model.over:
                    model.invalid[worker] += 1
                    if model.invalid[worker] >= MAX_BAD_PUSHES:
                        model.failed.add(worker)
                        model.asked.discard(worker)
            case ev.Revoke(worker, shard, term, reason):
                assert reason
                if "is stuck: " in reason:
                    assert isinstance(event, ev.Tick)
                    assert worker not in model.asked
                    assert self.now - model.owes_since[worker] >= STUCK_S
                    model.stuck.add(worker)
                if "the others can do" in reason:
                    assert isinstance(event, ev.Tick)
                    assert model.allows_moves
                    assert worker not in model.asked
                    assert model.connected[worker] is None
                    assert self.now - model.owes_since[worker] > 1
                    model.stuck.add(worker)
                model.revoked.add((shard, term))
                ticket = model.open.get(shard)
                if ticket is not None and ticket.worker == worker:
                    del model.open[shard]
            case ev.Rebalanced():
                assert model.allows_moves
                self.is_dealt_by_speed = True
            case ev.BeginFinalLoss():
                assert model.slowest() == model.total
                model.is_scoring = True
            case ev.CombineStats():
                assert len(model.rows) == model.shards
            case ev.End(status, reason):
                assert not model.over, "a job ends once"
                assert reason
                model.over = status
                if status == "done":
                    assert model.slowest() == model.total
                    assert model.is_scoring
                    assert self.engine.is_loss_recent or self.is_all_scored
                elif status == "failed":
                    assert model.failed
                    assert not model.usable() or model.is_hopeless()
            case _:
                pass

    @property
    def is_all_scored(self) -> bool:
        return len(self.model.scored) == self.model.shards

    def check_assignment(self, worker: str, version: int, assignment: Assignment) -> None:
        model = self.model
        kind, shard, term, step = assignment
        assert model.may_read(worker, shard), f"{worker} cannot read shard {shard}"
        assert shard not in model.open, f"shard {shard} is computed by {model.open[shard].worker}"
        assert (shard, term) not in model.revoked
        last_term, last_holder = model.last_lease.get(shard, (self.first_term, ""))
        assert term > last_term or (term == last_term and worker == last_holder)
        model.last_lease[shard] = (term, worker)
        assert step == model.clock(shard)
        if kind is Kind.GRADIENT:
            assert model.initialised
            assert step < model.total
            assert model.ahead_allowed(shard), f"step {step} of shard {shard}, slowest {model.slowest()}"
        elif kind is Kind.LOSS:
            assert model.is_scoring
            assert shard not in model.scored
        else:
            assert step == 0
            assert not model.initialised
            assert kind is (Kind.INITIAL if len(model.rows) == model.shards else Kind.STATISTICS)
        ticket = Ticket(worker, version, assignment)
        model.open[shard] = ticket
        model.recalled.discard(shard)
        self.tickets.append(ticket)
        self.in_hand[worker].append(ticket)

    def hear(self, worker: str) -> None:
        self.model.last_heard[worker] = self.now
        self.model.silent.discard(worker)

    @rule(
        worker=st.sampled_from(NAMES),
        accepts=st.none() | st.none() | st.frozensets(st.integers(0, 4), min_size=1),
        processes=st.sampled_from([1, 1, 2, 3]),
    )
    def join(self, worker: str, accepts: frozenset[int] | None, processes: int = 1) -> None:
        model = self.model
        if not model.over:
            model.connected[worker] = accepts
            model.last_heard[worker] = self.now
            model.heartbeat_s[worker] = LEASE_S / HEARTBEATS_PER_LEASE
            model.owes_since[worker] = self.now
            model.readers[worker] = accepts
            model.processes[worker] = min(processes, model.shards)
            model.silent.discard(worker)
            model.stuck.discard(worker)
            model.failed.discard(worker)
            model.asked.discard(worker)
            model.invalid[worker] = 0
        # The previous stream is closed, and its open assignments are dropped.
        self.in_hand[worker].clear()
        self.feed(ev.Joined(worker, accepts, processes=processes))

    @precondition(lambda self: self.model.connected)
    @rule(acts=st.lists(st.tuples(st.integers(0, len(NAMES) - 1), st.sampled_from(ACTIONS)), min_size=1, max_size=6))
    def act(self, acts: list[tuple[int, str]]) -> None:
        for position, act in acts:
            connected = sorted(self.model.connected)
            if connected:
                self.act_of(connected[position % len(connected)], act)

    @precondition(lambda self: self.model.training and self.model.connected and self.model.policy.mode == "async")
    @rule(position=st.integers(0, len(NAMES) - 1))
    def run_ahead(self, position: int) -> None:
        """One worker takes enough steps in a row to use up its lead."""
        self.act([(position, "work and pull")] * 6)

    def act_of(self, worker: str, act: str) -> None:
        match act:
            case "work" | "work and pull":
                self.work(worker, fused=act == "work and pull")
            case "pull":
                self.pull(worker)
            case "heartbeat":
                self.heartbeat(worker)
            case "leave":
                self.leave(worker)
            case "fail":
                self.fail(worker)

    def leave(self, worker: str) -> None:
        del self.model.connected[worker]
        self.model.asked.discard(worker)
        self.model.silent.discard(worker)
        self.model.stuck.discard(worker)
        self.in_hand[worker].clear()
        self.feed(ev.Left(worker, "it left"))

    def pull(self, worker: str) -> None:
        model = self.model
        self.hear(worker)
        if not model.over:
            self.give_up(worker)
        self.feed(ev.Pulled(worker))

    def heartbeat(self, worker: str) -> None:
        self.hear(worker)
        self.feed(ev.Heartbeat(worker))

    def work(self, worker: str, fused: bool) -> None:
        """An honest worker finishes its oldest assignment, or all that it got together."""
        in_hand = self.in_hand[worker]
        if fused and in_hand and all(ticket.assignment.kind is Kind.GRADIENT for ticket in in_hand):
            gradients = tuple(self.added(list(map(self.header, in_hand))))
            in_hand.clear()
            self.send(gradients, pull=True)
            return
        if self.in_hand[worker]:
            self.carry_out(self.in_hand[worker].pop(0))
        if fused and not self.in_hand[worker]:
            self.pull(worker)

    def added(self, gradients: list[GradientHeader]) -> Iterator[GradientHeader]:
        """Yield the gradients, as the longest sums that the policy allows."""
        allowed = subtrees(self.model.shards) if self.model.allows_sums else set()
        while gradients:
            first, count = gradients[0], 1
            for length, c in enumerate(gradients, start=1):
                if (c.shard, c.step, c.version) != (first.shard + length - 1, first.step, first.version):
                    break
                count = length if (first.shard, length) in allowed else count
            yield as_sum(gradients[:count])
            gradients = gradients[count:]

    def carry_out(self, ticket: Ticket) -> None:
        worker, version, (kind, shard, term, step) = ticket
        model = self.model
        self.hear(worker)
        holds = model.open.get(shard) == ticket
        if kind is Kind.GRADIENT:
            self.push(self.header(ticket))
        elif kind is Kind.LOSS:
            if holds and shard not in model.recalled:
                model.scored.add(shard)
            self.feed(training_loss(worker, shard, term, step, version))
        elif kind is Kind.STATISTICS:
            describing = len(model.rows) < model.shards and not model.over
            if holds:
                model.rows[shard] = ROWS
                del model.open[shard]
            effects = self.feed(ev.StatsReceived(worker, shard, term, ROWS))
            combined = any(isinstance(e, ev.CombineStats) for e in effects)
            assert combined == (describing and len(model.rows) == model.shards)
        else:
            if holds and not model.over:
                model.initialised = True
                del model.open[shard]
            self.feed(ev.Initialised(worker, shard, term))

    def header(self, ticket: Ticket) -> GradientHeader:
        worker, version, (_, shard, term, step) = ticket
        return GradientHeader(worker, shard, term, step, version, 1 + shard, 1.0 / (1 + step))

    def push(self, header: GradientHeader) -> None:
        self.send((header,))

    def send(self, gradients: tuple[GradientHeader, ...], pull: bool = False) -> None:
        self.pushed += gradients
        self.hear(gradients[0].worker)
        self.feed(ev.Pushed(gradients, pull))

    @precondition(lambda self: self.pushed)
    @rule(data=st.data())
    def push_again(self, data: st.DataObject) -> None:
        header = data.draw(st.sampled_from(self.pushed))
        if header.worker in self.model.connected:
            self.push(header)

    @precondition(lambda self: self.tickets)
    @rule(data=st.data(), change=st.sampled_from(["none", "later", "earlier", "term", "version", "shard"]))
    def push_an_earlier_assignment(self, data: st.DataObject, change: str) -> None:
        c = self.changed(self.header(data.draw(st.sampled_from(self.tickets[-12:]))), data, change)
        if c.worker in self.model.connected:
            self.refused_or_counted(c)

    @precondition(lambda self: self.model.training and self.model.open)
    @rule(data=st.data(), change=st.sampled_from([*CHANGES, "version", "worker"]))
    def push_an_altered_assignment(self, data: st.DataObject, change: str) -> None:
        """Push a valid gradient with one field changed."""
        ticket = data.draw(st.sampled_from(list(self.model.open.values())))
        c = self.changed(self.header(ticket), data, change)
        if c.worker in self.model.connected:
            self.refused_or_counted(c)

    @precondition(lambda self: self.model.connected and self.tickets)
    @rule(data=st.data(), pull=st.booleans())
    def push_arbitrary_gradients(self, data: st.DataObject, pull: bool) -> None:
        """Push any earlier assignments of any worker, with repeats, and with up to two fields changed."""
        worker = data.draw(st.sampled_from(sorted(self.model.connected)))
        known = [*self.tickets[-8:], *(t for t in self.model.open.values() if t.worker == worker)]
        change = st.sampled_from(["none", "none", *CHANGES])
        together = []
        for ticket, *changes in data.draw(st.lists(st.tuples(st.sampled_from(known), change, change), max_size=6)):
            c = self.header(ticket)
            for name in changes:
                c = self.changed(c, data, name)
            together.append(c._replace(worker=worker))
        if together:
            self.hear(worker)
            self.feed(ev.Pushed(tuple(together), pull))

    @precondition(lambda self: self.model.training and self.model.open)
    @rule(data=st.data(), count=st.integers(2, 4), change=st.sampled_from(["none", "none", "term", "samples", "loss"]))
    def push_any_sum(self, data: st.DataObject, count: int, change: str) -> None:
        """The last assignments of neighbouring shards. They may belong to different workers and subtrees."""
        first = self.header(data.draw(st.sampled_from(list(self.model.open.values()))))
        last = {ticket.assignment.shard: self.header(ticket) for ticket in self.tickets}
        start = max(0, first.shard - data.draw(st.integers(0, count - 1)))
        gradients = [
            last.get(shard, first)._replace(worker=first.worker, shard=shard, step=first.step, version=first.version)
            for shard in range(start, start + count)
        ]
        gradients[-1] = self.changed(gradients[-1], data, change)
        if first.worker in self.model.connected:
            self.push(as_sum(gradients))

    def changed(self, c: GradientHeader, data: st.DataObject, change: str) -> GradientHeader:
        match change:
            case "next round":
                return c._replace(step=c.step + 1, version=c.version + 1)
            case "later":
                return c._replace(step=c.step + data.draw(st.integers(1, 3)))
            case "earlier":
                return c._replace(step=max(0, c.step - 1))
            case "term":
                return c._replace(term=max(0, c.term + data.draw(st.sampled_from([-1, 1]))))
            case "version":
                return c._replace(version=max(0, c.version + data.draw(st.sampled_from([-1, 1, 5]))))
            case "shard":
                return c._replace(shard=data.draw(st.integers(0, self.model.shards + 1)))
            case "samples":
                return c._replace(samples=data.draw(st.sampled_from([0, ROWS + 1])))
            case "loss":
                return c._replace(loss=data.draw(st.sampled_from([math.nan, math.inf])))
            case "worker":
                return c._replace(worker=data.draw(st.sampled_from(sorted(self.model.connected))))
        return c

    def refused_or_counted(self, c: GradientHeader) -> None:
        self.hear(c.worker)
        self.feed(ev.Pushed((c,)))

    def forget(self, ticket: Ticket) -> None:
        if self.model.open.get(ticket.assignment.shard) == ticket:
            del self.model.open[ticket.assignment.shard]

    @precondition(lambda self: self.model.connected and not self.model.over)
    @rule(position=st.integers(0, len(NAMES) - 1), shard=st.integers(0, 5))
    def misbehave(self, position: int, shard: int) -> None:
        model = self.model
        worker = sorted(model.connected)[position % len(model.connected)]
        self.hear(worker)
        ticket = model.open.get(shard)
        if ticket is not None and ticket.worker == worker:
            self.forget(ticket)
        effects = self.feed(ev.Misbehaved(worker, shard, 0, "its bytes lie"))
        assert any(isinstance(e, ev.Refuse) and e.code is Code.INVALID for e in effects)

    def fail(self, worker: str) -> None:
        model = self.model
        if model.over:
            return
        model.failed.add(worker)
        model.asked.discard(worker)
        effects = self.feed(ev.Failed(worker, "no such file"))
        ends = [e for e in effects if isinstance(e, ev.End)]
        assert bool(ends) == (not model.usable() or model.is_hopeless())
        for end in ends:
            assert end.status == model.end_without_workers()
            texts = [e.text for e in effects if isinstance(e, ev.Warn)] if model.is_scoring else [end.reason]
            assert any("no such file" in text and worker in text for text in texts)

    @rule(dt=st.sampled_from([0.5, 4.0, 9.9, 10.0, 25.0]))
    def time_passes(self, dt: float) -> None:
        """The job manager's timer wakes the engine at its deadline, however late."""
        self.now += dt
        if self.engine.next_deadline() <= self.now:
            self.tick()

    @rule()
    def tick(self) -> None:
        for worker, heard in self.model.last_heard.items():
            # The limit is a number of the worker's heartbeat intervals, and at most a lease.
            limit_s = min(LEASE_S, HEARTBEATS_PER_LEASE * self.model.heartbeat_s.get(worker, math.inf))
            # Add as the engine does, because a difference could round to less.
            if worker in self.model.connected and not self.model.over and self.now >= heard + limit_s:
                self.model.silent.add(worker)
        self.feed(ev.Tick())

    @precondition(lambda self: len(self.pushed) > 8)
    @rule(really=st.integers(0, 9))
    def stop(self, really: int) -> None:
        if really == 9 and not self.model.over:
            effects = self.feed(ev.StopRequested("enough"))
            assert effects == [ev.End("stopped", "enough")]

    @rule(policy=policies(), really=st.integers(0, 3))
    def switch_policy(self, policy: PolicyChoice, really: int) -> None:
        if really == 3 and not self.model.over:
            policy = policy._replace(
                mode=self.model.policy.mode, backup_workers=min(policy.backup_workers, self.model.shards - 1)
            )
            job = make_job(policy, self.model.shards, self.model.total)
            if job.policy != self.engine.job.policy:
                self.model.switch(policy)
            changes = job.policy
            effects = self.feed(ev.SettingsChanged(job, changes))
            assert ev.ChangeSettings(job, changes) in effects

    @invariant()
    def reported_counts_match_the_model(self) -> None:
        if hasattr(self, "model"):
            assert self.engine.samples == sum(c.samples for c in self.model.counted.values())
            assert self.engine.staleness.total() == len(self.model.counted)

    @invariant()
    def nothing_is_applied_twice(self) -> None:
        applied = self.model.applied
        assert len(applied) == len(set(applied))
        assert set(applied) <= set(self.model.counted)

    @invariant()
    def clocks_count_gradients(self) -> None:
        model = self.model
        assert list(self.engine.clocks) == [model.clock(s) for s in range(model.shards)]
        assert self.engine.version == model.version
        for shard in range(model.shards):
            settled = model.counted.keys() | model.missed
            assert all((shard, step) in settled for step in range(model.clock(shard))), "no step is left out"
            assert not model.counted.keys() & model.missed

    @invariant()
    def clocks_stay_within_the_bound(self) -> None:
        model = self.model
        clocks = [model.clock(s) for s in range(model.shards)]
        assert max(clocks) - min(clocks) <= model.allowed_lead(model.highest_staleness) + 1
        assert max(clocks) <= model.total

    @invariant()
    def leases_are_consistent(self) -> None:
        held = {w: state.shards for w, state in self.engine.workers.items() if state.shards}
        assert sum(map(len, held.values())) == len(set().union(*held.values())), "one holder per shard"
        assert {s: w for w, shards in held.items() for s in shards} == {
            s: state.holder for s, state in enumerate(self.engine.shards) if state.holder is not None
        }
        if not self.model.over:
            assert set(held) <= set(self.model.usable())
            epochs = [state.term for state in self.engine.shards if state.holder is not None]
            assert len(epochs) == len(set(epochs))

    @invariant()
    def work_is_spread_evenly(self) -> None:
        model = self.model
        usable = model.usable()
        free_choice = all(model.connected[w] is None for w in usable)
        if usable and free_choice and not model.open and not model.over:
            loads = [(len(self.engine.workers[w].shards), model.processes[w]) for w in usable]
            assert sum(count for count, _ in loads) == model.shards
            if not self.is_dealt_by_speed:
                highest = max(count / processes for count, processes in loads)
                assert all((count + 1) / processes >= highest for count, processes in loads)

    @invariant()
    def no_worker_waits_needlessly(self) -> None:
        """No waiting worker has a shard that could proceed, and no free shard has a worker that could take it."""
        model = self.model
        if model.over:
            return
        for shard, state in enumerate(self.engine.shards):
            if state.holder is None:
                assert not any(model.may_read(w, shard) for w in model.usable())
        for worker in model.asked & set(model.usable()):
            for shard in self.engine.workers[worker].shards:
                if shard in model.open:
                    continue
                if model.is_scoring:
                    assert shard in model.scored
                elif model.initialised:
                    assert model.clock(shard) >= model.total or not model.ahead_allowed(shard)
                elif len(model.rows) < model.shards:
                    assert shard in model.rows
                else:
                    assert shard != 0

    @invariant()
    def waiting_is_explained_and_ends(self) -> None:
        waits = self.engine.waits(self.now)
        if self.model.over:
            assert waits == []
            assert self.engine.next_deadline() == math.inf
            return
        assert waits
        for wait in waits:
            # Until the first worker joins, one reason stands for all shards.
            is_for_all = not self.engine.workers and wait.reason.startswith("the job waits for a worker to join")
            assert is_for_all or str(wait.shard) in wait.reason or "θ" in wait.reason
            assert wait.since_s >= 0
            assert wait.worker in ("", *self.model.usable())
        if any(self.engine.workers[w].shards for w in self.model.usable()):
            assert self.engine.next_deadline() < math.inf

    def bring_to_training(self) -> None:
        for _ in range(200):
            if self.model.initialised or self.model.over:
                return
            self.one_honest_round()
        raise AssertionError(f"never began to train: {self.engine.waits(self.now)}")

    def one_honest_round(self) -> None:
        for worker in self.model.usable():
            if worker not in self.model.asked:
                self.in_hand[worker].clear()
                self.pull(worker)
            while self.in_hand[worker]:
                self.carry_out(self.in_hand[worker].pop(0))

    def teardown(self) -> None:
        """Once faults stop, one healthy worker is enough to finish the job, in a bounded number of events."""
        if not hasattr(self, "engine") or self.checking or self.model.over:
            return
        for worker in list(self.model.connected):
            self.leave(worker)
        self.join("w0", None)
        for _ in range(2 * self.model.shards * self.model.total + 4 * self.model.shards + 20):
            if self.model.over:
                break
            self.one_honest_round()
        assert self.model.over == "done", self.engine.waits(self.now)
        assert len(self.model.applied) + len(self.model.missed) == self.model.shards * self.model.total


@pytest.mark.parametrize("has_failed", [False, True])
def test_a_job_that_loses_its_last_worker_during_the_final_loss_is_done(has_failed: bool) -> None:
    machine = EngineMachine()
    machine.begin(PolicyChoice("sync", 0, 0, 0), shards=1, total=2, first_term=0, workers=1, started=True, processes=1)
    while not machine.model.is_scoring:
        machine.act([(0, "work and pull")])
    while not machine.model.over:
        if has_failed:
            machine.act([(0, "fail")])
        else:
            machine.misbehave(position=0, shard=0)
    assert machine.model.over == "done"


def make_job(policy: PolicyChoice, shards: int = 2, steps: int = 5, **stop: Any) -> Job:
    return Job.from_dict(
        {
            "task": {"use": "anything"},
            "data": {"source": "anywhere", "shards": shards},
            "train": {"steps": steps, **policy._asdict()},
            "stop": stop,
            "server": {"lease_s": LEASE_S, "stuck_s": STUCK_S},
        }
    )


EngineMachine.TestCase.settings = settings(
    max_examples=200,
    stateful_step_count=50,
    deadline=None,
    suppress_health_check=list(HealthCheck),
)
TestEngine = EngineMachine.TestCase
