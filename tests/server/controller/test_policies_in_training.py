"""Backup workers, bounded delay and policy switches, compared with a replay in one process."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.server.engine.events import Code, GradientHeader
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.errors import JobError
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.schema import Job
from paramserver.worker.compute import shard_gradient
from tests.support import jobs
from tests.support.server.in_process import Training, at_once, initialise
from tests.support.server.single_process import refusals, slower

SHARDS, STEPS, RATE = 4, 30, 0.3


def make_job(steps: int = STEPS, **train: Any) -> Job:
    return jobs.make_job(
        data={"shards": SHARDS, "batch_size": 32},
        train={"steps": steps, "dtype": "float64", **train},
        optimizer={"learning_rate": RATE},
    )


def recorded(training: Training) -> list[ev.Apply]:
    """Return the updates as they are carried out; the list fills while the training runs."""
    applied: list[ev.Apply] = []
    apply = training.controller._apply

    def record(update: ev.Apply) -> None:
        applied.append(update._replace(gradients=tuple(ev.shard_headers(update.gradients))))
        apply(update)

    training.controller._apply = record  # type: ignore[method-assign]
    return applied


def replay(job: Job, applied: list[ev.Apply]) -> dict[str, np.ndarray]:
    """Replay the recorded updates in one process, computing each gradient at its recorded version.

    Outside `sync`, a step is as many updates as shards. Its missing gradients count as zero.
    """
    _, computation = initialise(job)
    versions = [computation.initial(0)]
    is_sync = job.train.mode == "sync"
    updates_per_step = 1 if is_sync else SHARDS
    earlier: dict[int, int] = {}
    for first in range(0, len(applied), updates_per_step):
        base = versions[-1]
        total: dict[str, Any] = dict.fromkeys(base, 0.0)
        examples: dict[int, int] = {}
        for update in applied[first : first + updates_per_step]:
            for c in update.gradients:
                computed = shard_gradient(computation, versions[c.version], c.shard, c.step)
                total = {name: total[name] + computed.samples * computed.arrays[name] for name in total}
                examples[c.shard] = max(computed.samples, examples.get(c.shard, 0))
            # A shard that is not in this step counts with its earlier examples, or else as an average one.
            samples = sum(examples.values()) if is_sync else SHARDS * np.mean([*(earlier | examples).values()])
            versions.append({name: value - RATE * total[name] / samples for name, value in base.items()})
        earlier |= examples
    return versions[-1]


def assert_same(theta: dict[str, np.ndarray], expected: dict[str, np.ndarray]) -> None:
    for name, value in expected.items():
        np.testing.assert_allclose(theta[name], value, rtol=1e-12, err_msg=name)


def test_with_a_backup_worker_a_round_does_not_wait_for_a_straggler_or_apply_its_gradient() -> None:
    job = make_job(backup_workers=1)
    training = Training(job)
    applied = recorded(training)
    training.finish(at_once, at_once, at_once, slower(9))
    engine = training.controller.engine
    assert (engine.phase, engine.version, engine.clocks) == ("done", STEPS, [STEPS] * SHARDS)
    assert all(len(update.gradients) == 3 for update in applied)
    assert refusals(training)["superseded"] > 0
    assert set(refusals(training)) == {"superseded"}
    gradients = [(c.shard, c.step) for update in applied for c in update.gradients]
    assert len(gradients) == len(set(gradients)) == 3 * STEPS
    assert all(c.step == c.version == update.version - 1 for update in applied for c in update.gradients)
    assert_same(training.theta, replay(job, applied))


@pytest.mark.parametrize(
    ("mode", "changes"),
    [
        ("sync", {5: {"backup_workers": 2}, 15: {"backup_workers": 0}, 25: {"backup_workers": 1}}),
        ("ssp", {5: {"max_delay": 6}, 40: {"staleness": 1}, 100: {"staleness": 5, "max_delay": 0}}),
        ("async", {5: {"max_delay": 6}, 75: {"max_delay": 0}, 100: {"max_delay": 3}}),
    ],
)
def test_every_step_counts_once_across_policy_switches(mode: str, changes: dict[int, dict[str, int]]) -> None:
    """Workers differ in speed, so each switch finds open rounds or shards at different steps."""
    plan = dict(changes)

    def switch(training: Training) -> None:
        due = [version for version in plan if training.controller.engine.version >= version]
        for version in due:
            store = training.controller.store
            assert store is not None
            before = store.theta.tobytes(), store.version
            training.controller.change_settings(plan.pop(version))
            assert (store.theta.tobytes(), store.version) == before

    job = make_job(steps=40, mode=mode)
    training = Training(job, on_message=switch)
    applied = recorded(training)
    training.finish(at_once, slower(1), slower(5))
    assert not plan
    assert training.controller.engine.phase == "done"
    assert set(refusals(training)) <= {"stale", "superseded"}
    names = [(c.shard, c.step) for update in applied for c in update.gradients]
    assert len(names) == len(set(names))
    assert_same(training.theta, replay(job, applied))
    assert Job.from_json(training.controller.job.to_json()).policy == job.policy | changes[max(changes)]
    assert training.controller.submitted == job


def test_a_snapshot_after_a_switch_continues_under_the_new_policy() -> None:
    """This also holds if shards are at different steps, so that those ahead must wait for the others."""
    kept: list[Snapshot] = []

    def switch(training: Training) -> None:
        if not kept and training.controller.engine.version >= 20:
            training.controller.change_settings({"staleness": 0})
            kept.append(training.controller.snapshot())

    Training(make_job(mode="ssp", staleness=STEPS), on_message=switch).finish(at_once, slower(7))
    (snapshot,) = kept
    assert snapshot.changes == {"staleness": 0}
    assert snapshot.engine is not None
    clocks = [shard.clock for shard in snapshot.engine.shards]
    assert max(clocks) - min(clocks) > 1
    restarted = Training(snapshot)
    applied = recorded(restarted)
    restarted.finish(at_once, at_once)
    assert (restarted.controller.engine.phase, restarted.controller.engine.clocks) == ("done", [STEPS] * SHARDS)
    steps = [c.step for update in applied for c in update.gradients]
    assert steps == sorted(step for clock in clocks for step in range(clock, STEPS))
    assert sum(len(update.gradients) for update in applied) == SHARDS * STEPS - sum(clocks)


@pytest.mark.parametrize(
    ("changes", "told"),
    [
        ({"mode": "async"}, "'mode' cannot change while a job runs. Start a new job"),
        ({"backup_workers": 5}, "train.backup_workers = 5 must be below data.shards = 4"),
        ({"staleness": -1}, "'train.staleness' is -1"),
    ],
)
def test_a_wrong_policy_is_refused_and_changes_nothing(changes: dict[str, Any], told: str) -> None:
    training = Training(make_job())
    before = training.controller.job
    with pytest.raises(JobError, match=told):
        training.controller.change_settings(changes)
    assert training.controller.job == before


@pytest.mark.parametrize(
    ("train", "told"),
    [
        ({"backup_workers": 5}, "backup_workers = 5 must be below data.shards = 4"),
        ({"backup_workers": -1}, "train.backup_workers"),
        ({"max_delay": -1}, "train.max_delay"),
        ({"staleness_scaling": 1}, "train.staleness_scaling"),
        ({"max_dely": 1}, "did you mean"),
    ],
)
def test_a_job_with_an_impossible_policy_is_refused(train: dict[str, Any], told: str) -> None:
    with pytest.raises(JobError, match="(?i)" + told):
        make_job(**train)


def engine_in_training(**train: Any) -> Engine:
    """Return an engine whose four shards are being computed, by a worker each."""
    engine = Engine(make_job(**train), BUILT_IN)
    for number in range(SHARDS):
        engine.handle(ev.Joined(f"w{number}", frozenset({number})), 0.0)
    for shard, state in enumerate(engine.shards):
        engine.handle(ev.Pulled(f"w{shard}"), 0.0)
        engine.handle(ev.StatsReceived(f"w{shard}", shard, state.term, 250), 0.0)
    engine.handle(ev.Pulled("w0"), 0.0)
    engine.handle(ev.Initialised("w0", 0, engine.shards[0].term), 0.0)
    for number in range(SHARDS):
        engine.handle(ev.Pulled(f"w{number}"), 0.0)
    assert engine.phase == "train"
    assert all(shard.busy for shard in engine.shards)
    return engine


def push(engine: Engine, shard: int, step: int = 0, version: int = 0) -> list[ev.Effect]:
    name = f"w{shard}"
    return engine.handle(
        ev.Pushed((GradientHeader(name, shard, engine.shards[shard].term, step, version, 32, 1.0),)), 0.0
    )


def test_a_straggler_is_refused_and_joins_the_current_round() -> None:
    engine = engine_in_training(backup_workers=2)
    assert not any(isinstance(effect, ev.Apply) for effect in push(engine, 3))
    (wait, *_) = engine.waits(0.0)
    assert "the round has 1 of the 2 gradients that it needs" in wait.reason
    (update, *_) = (effect for effect in push(engine, 1) if isinstance(effect, ev.Apply))
    assert [c.shard for c in update.gradients] == [1, 3]
    assert engine.clocks == [1, 1, 1, 1]
    (refusal,) = push(engine, 0)
    assert isinstance(refusal, ev.Refuse)
    assert refusal.code is Code.SUPERSEDED
    assert refusal.reason == "the round of step 0 closed without shard 0; step 1 is expected"
    (grant,) = engine.handle(ev.Pulled("w0"), 0.0)
    assert isinstance(grant, ev.Grant)
    assert (grant.version, grant.assignments[0].step) == (1, 1)


def test_a_stale_gradient_is_refused_with_the_numbers_and_its_step_is_reassigned() -> None:
    engine = engine_in_training(mode="async", max_delay=1)
    push(engine, 0)
    push(engine, 1)
    (refusal,) = push(engine, 2)
    assert isinstance(refusal, ev.Refuse)
    assert refusal.code is Code.STALE
    assert refusal.reason == "the gradient of shard 2 is 2 versions old, max_delay is 1: compute it again"
    (grant,) = engine.handle(ev.Pulled("w2"), 0.0)
    assert isinstance(grant, ev.Grant)
    assert (grant.version, grant.assignments[0].step) == (2, 0)


def test_a_switch_discards_the_open_round_and_recalls_running_assignments() -> None:
    engine = engine_in_training()
    push(engine, 0)
    push(engine, 2)
    assert (engine.clocks, engine.samples) == ([1, 0, 1, 0], 64)
    changes = {"backup_workers": 2}
    job = engine.job.with_changes(changes)
    *taken_back, change = engine.handle(ev.SettingsChanged(job, changes), 0.0)
    assert change == ev.ChangeSettings(job, changes)
    # A worker that had pushed gets a refusal. Otherwise it would skip the same work as a duplicate.
    assert [(e.worker, e.shard, e.step, e.code) for e in taken_back if isinstance(e, ev.Refuse)] == [
        ("w0", 0, 0, ev.Code.STALE),
        ("w2", 2, 0, ev.Code.STALE),
    ]
    assert engine.leases.rejected() == {}
    assert (engine.clocks, engine.samples, engine.version, +engine.staleness) == ([0] * 4, 0, 0, {})
    (refusal,) = push(engine, 1)
    assert isinstance(refusal, ev.Refuse)
    assert refusal.code is Code.STALE
    engine.handle(ev.Pulled("w1"), 0.0)
    assert push(engine, 1) == [ev.Accept(1, 0)]
    (grant,) = engine.handle(ev.Pulled("w0"), 0.0)
    assert isinstance(grant, ev.Grant)
    assert (grant.version, grant.assignments[0].step) == (0, 0)
    (_, update, *_) = push(engine, 0)
    assert isinstance(update, ev.Apply)
    assert [header.shard for header in update.gradients] == [0, 1]
