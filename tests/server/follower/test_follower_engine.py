"""A follower holds gradients under a valid lease, and applies an update once it has all of them."""

from __future__ import annotations

import random

from hypothesis import given
from hypothesis import strategies as st

from paramserver.server.engine import events as ev
from paramserver.server.engine.events import Code, GradientHeader
from paramserver.server.follower.follower_engine import Effect, Fetch, FollowerEngine, Measure, SendParameters
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job


def make_engine(shards: int = 2, **train: object) -> FollowerEngine:
    tables = {
        "task": {"use": "linear_regression"},
        "data": {"source": "x.npz", "shards": shards},
        "train": train,
        "server": {"servers": 2},
    }
    engine = FollowerEngine(Job.from_dict(tables))
    engine.prepare(total_steps=10)
    assert engine.start_training() == []
    return engine


def header(shard: int = 0, step: int = 0, term: int = 1, version: int = 0, worker: str = "w") -> GradientHeader:
    return GradientHeader(worker, shard, term, step, version, samples=4, loss=1.0)


def push(engine: FollowerEngine, *gradients: GradientHeader) -> list[Effect]:
    return [effect for c in gradients for effect in engine.push(c)]


def refused(effects: list[Effect]) -> Code:
    (refusal,) = effects
    assert isinstance(refusal, ev.Refuse)
    return refusal.code


def test_a_higher_term_takes_over_and_a_lower_one_is_refused() -> None:
    engine = make_engine()
    push(engine, header(term=1, worker="dead"))
    again = header(term=3, worker="heir")
    assert push(engine, again) == [ev.Accept(0, 0)]
    assert refused(push(engine, header(term=2, worker="zombie"))) is Code.FENCED
    # A lease is on one shard.
    assert push(engine, header(shard=1, term=2)) != []


def test_an_applied_gradient_is_refused_as_a_duplicate() -> None:
    engine = make_engine(shards=1)
    c = header()
    push(engine, c)
    apply = ev.Apply(1, 1, (c,))
    assert engine.command(apply) == [apply]
    assert (engine.version, engine.clocks) == (1, [1])
    assert refused(push(engine, c)) is Code.DUPLICATE
    assert refused(push(engine, header(step=1, version=2))) is Code.INVALID


def test_an_update_whose_gradient_was_replaced_fails_and_blocks_no_later_command() -> None:
    engine = make_engine(shards=1)
    push(engine, c := header(), header(term=2))
    assert isinstance(engine.command(ev.Apply(1, 1, (c,)))[0], ev.Broken)
    assert (engine.version, engine.command(pb.Save())) == (0, [pb.Save()])


def test_an_update_uses_only_the_exact_gradient_that_was_ordered() -> None:
    engine = make_engine(shards=1, mode="async")
    for step in range(2):
        c = header(step=step, version=step)
        push(engine, c)
        engine.command(ev.Apply(step + 1, 1, (c,)))
    stale, fresh = header(step=2, version=1), header(step=2, version=2)
    push(engine, stale)
    apply = ev.Apply(3, 1, (fresh,))
    assert isinstance(engine.command(Measure(apply))[0], ev.Broken)
    push(engine, fresh)
    assert engine.command(apply) == [apply]


def test_a_late_copy_of_a_stale_gradient_does_not_replace_the_recomputed_one() -> None:
    engine = make_engine(mode="async")
    stale, other, fresh = header(), header(shard=1), header(version=1)
    push(engine, stale, other)
    engine.command(ev.Apply(1, 1, (other,)))
    push(engine, fresh)
    assert refused(push(engine, stale)) is Code.DUPLICATE
    apply = ev.Apply(2, 1, (fresh,))
    assert engine.command(apply) == [apply]


def test_a_pull_is_answered_when_its_version_is_reached() -> None:
    engine = make_engine(shards=1)
    assert engine.fetch(Fetch("a", 0)) == [SendParameters("a")]
    assert engine.fetch(Fetch("b", 1)) == []
    engine.fetch(Fetch("gone", 1))
    engine.leave("gone")
    c = header()
    push(engine, c)
    apply = ev.Apply(1, 1, (c,))
    assert engine.command(apply) == [apply, SendParameters("b")]


def test_after_the_end_pulls_are_answered_and_pushes_are_refused() -> None:
    engine = make_engine(shards=1)
    end = ev.End("done", "enough")
    assert engine.command(end) == [end]
    assert refused(push(engine, header())) is Code.FENCED
    assert engine.fetch(Fetch("a", 0)) == [SendParameters("a")]
    assert engine.command(pb.Save(common=3)) == [pb.Save(common=3)]


def test_a_push_for_an_unknown_shard_is_invalid() -> None:
    engine = make_engine()
    assert refused(push(engine, header(shard=7))) is Code.INVALID


@given(seed=st.integers(0, 2**32), shards=st.integers(1, 4), rounds=st.integers(1, 5))
def test_in_any_order_of_arrival_the_updates_are_those_of_the_coordinator(seed: int, shards: int, rounds: int) -> None:
    """An update follows its gradients, which arrive in any order. Some are repeated under a lower term."""
    chance = random.Random(seed)
    engine = make_engine(shards)
    applied: list[ev.Apply] = []
    orders: list[ev.Apply] = []
    epochs = [1] * shards
    for step in range(rounds):
        epochs = [term + chance.randint(0, 2) for term in epochs]
        round_ = tuple(header(shard, step, epochs[shard], version=step) for shard in range(shards))
        orders.append(ev.Apply(step + 1, step + 1, round_))
        events: list[GradientHeader | ev.Apply] = list(round_)
        zombies = [c._replace(term=c.term - 1, worker="zombie") for c in round_ if chance.random() < 0.3]
        events += zombies
        chance.shuffle(events)
        events.insert(chance.randint(1 + max(map(events.index, round_)), len(events)), orders[-1])
        for event in events:
            effects = engine.push(event) if isinstance(event, GradientHeader) else engine.command(event)
            applied += [e for e in effects if isinstance(e, ev.Apply)]
        assert applied == orders
        assert engine.clocks == [step + 1] * shards


def test_leases_of_the_previous_job_are_ignored() -> None:
    engine = FollowerEngine(Job.from_dict({"task": {"use": "linear_regression"}, "data": {"source": "x.npz"}}), term=7)
    engine.prepare(total_steps=10)
    refusal = engine.check("w", 0, 7, 0)
    assert refusal is not None
    assert refusal.code is Code.FENCED
    assert engine.check("w", 0, 8, 0) is None


def test_a_late_pull_does_not_replace_a_newer_one() -> None:
    engine = make_engine()
    assert engine.fetch(Fetch("w", 1, number=2)) == []
    assert engine.fetch(Fetch("w", 0, number=1)) == []
    push(engine, c := header())
    supplied = [e for e in engine.command(ev.Apply(1, 1, (c,))) if isinstance(e, SendParameters)]
    assert [supply.worker for supply in supplied] == ["w"]


def test_a_newer_pull_replaces_a_prefetch_of_a_later_version() -> None:
    """The worker prefetched the next version, and was then given another shard of the open round."""
    engine = make_engine()
    assert engine.fetch(Fetch("w", 1, number=1)) == []
    assert engine.fetch(Fetch("w", 0, number=2)) == [SendParameters("w")]
    first, second = header(shard=0), header(shard=1)
    push(engine, first)
    push(engine, second)
    apply = ev.Apply(1, 1, (first, second))
    assert engine.command(apply) == [apply]
