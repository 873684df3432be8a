"""Single rules of the engine, one per test. `test_engine_properties` compares the whole with a naive model."""

from __future__ import annotations

import math
from typing import Any

import pytest

from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.server.engine.events import Assignment, Code, Kind
from paramserver.server.engine.policies import make_policy, slowest_shards, why_it_waits
from paramserver.server.engine.scoring.final_loss import PATIENCE_S
from paramserver.server.engine.stopping import all_complete
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.schema import Job, TrainSection
from tests.support.server.engine import LEASE_S, ROWS, START, Cluster, training


def refusals(effects: list[ev.Effect]) -> list[Code]:
    return [e.code for e in effects if isinstance(e, ev.Refuse)]


def test_a_job_collects_statistics_then_initialises_then_trains() -> None:
    cluster = Cluster(shards=2)
    cluster.join("a", "b")
    assert [a.kind for w in "ab" for a in cluster.granted[w][1]] == [Kind.STATISTICS] * 2
    assert not any(isinstance(e, ev.CombineStats) for e in cluster.finish("b"))
    effects = cluster.finish("a")
    combined = next(i for i, e in enumerate(effects) if isinstance(e, ev.CombineStats))
    granted = next(i for i, e in enumerate(effects) if isinstance(e, ev.Grant))
    assert combined < granted, "the dataset statistics must be known before the first batch"
    assert cluster.granted["a"][1] == (Assignment(Kind.INITIAL, 0, 1, 0),)
    assert "b" not in cluster.granted
    cluster.finish("a")
    assert cluster.engine.phase == "train"
    assert {w: [a.shard for a in cluster.granted[w][1]] for w in "ab"} == {"a": [0], "b": [1]}


def test_a_push_for_the_shard_of_another_worker_is_refused_even_with_the_right_term() -> None:
    cluster = training("a", "b")
    header = cluster.header("a")._replace(worker="b")
    assert refusals(cluster.feed(ev.Pushed((header,)))) == [Code.FENCED]
    assert cluster.engine.clocks == [0, 0]


def test_a_push_that_was_not_assigned_never_counts() -> None:
    cluster = training("a", "b")
    header = cluster.header("a")
    cluster.feed(ev.Pushed((header,)))
    assert refusals(cluster.feed(ev.Pushed((header._replace(step=1),)))) == [Code.INVALID]
    assert refusals(cluster.feed(ev.Pushed((header._replace(step=2),)))) == [Code.GAP]
    assert cluster.engine.clocks == [1, 0]


def test_closing_a_round_does_not_assign_the_next_step() -> None:
    cluster = training("a", "b", backup_workers=1)
    late, guessed = cluster.header("b"), cluster.header("b", step=1, version=1)
    together = cluster.feed(ev.Pushed((cluster.header("a"),)))
    assert any(isinstance(e, ev.Apply) for e in together)
    assert cluster.engine.clocks == [1, 1]
    assert refusals(cluster.feed(ev.Pushed((late, guessed)))) == [Code.SUPERSEDED, Code.INVALID]
    assert cluster.engine.clocks == [1, 1]


def test_gradients_after_the_last_step_in_the_same_message_are_refused() -> None:
    cluster = training("a", shards=1, steps=1)
    good = cluster.header("a")
    effects = cluster.feed(ev.Pushed((good, good, *[good._replace(shard=7)] * 3), pull=True))
    assert [e.status for e in effects if isinstance(e, ev.End)] == ["done"]
    assert refusals(effects) == [Code.DUPLICATE, *[Code.INVALID] * 3]
    assert cluster.engine.phase == "done"


def test_the_rest_of_a_message_that_fails_its_worker_does_not_count() -> None:
    cluster = training("liar", "honest", shards=4)
    first, second = (cluster.header("liar", which) for which in range(2))
    effects = cluster.feed(ev.Pushed((*[first._replace(shard=7)] * 3, first, second), pull=True))
    assert refusals(effects) == [*[Code.INVALID] * 3, Code.FENCED, Code.FENCED]
    assert cluster.engine.clocks == [0] * 4
    assert cluster.shards_of("honest") == {0, 1, 2, 3}


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"version": 1}, "computed at version 1, θ is at version 0"),
        ({"samples": 0}, "samples = 0"),
        ({"samples": ROWS + 1}, f"1 to {ROWS} samples"),
        ({"loss": math.nan}, "loss = nan"),
        ({"loss": math.inf}, "loss = inf"),
        ({"shard": 2}, "shard 2 does not exist; the job has 2"),
    ],
)
def test_invalid_numbers_in_a_push_are_refused_and_quoted(change: dict[str, Any], said: str) -> None:
    cluster = training("a", "b")
    (refusal,) = [e for e in cluster.feed(ev.Pushed((cluster.header("a", **change),))) if isinstance(e, ev.Refuse)]
    assert refusal.code is Code.INVALID
    assert said in refusal.reason
    assert cluster.engine.clocks == [0, 0]


def test_with_local_steps_a_gradient_may_count_each_row_once_per_local_step() -> None:
    cluster = training("a", "b", local_steps=3)
    assert refusals(cluster.feed(ev.Pushed((cluster.header("a", samples=3 * ROWS),)))) == []
    assert refusals(cluster.feed(ev.Pushed((cluster.header("b", samples=3 * ROWS + 1),)))) == [Code.INVALID]


def test_a_silent_worker_that_returns_gets_a_shard_with_the_next_push() -> None:
    cluster = training("a", "b")
    cluster.now = START + 5
    cluster.finish("b")
    cluster.now = START + LEASE_S
    cluster.feed(ev.Tick())
    assert cluster.engine.workers["a"].shards == set()
    cluster.feed(ev.Heartbeat("a"))
    cluster.finish("b")
    assert len(cluster.engine.workers["a"].shards) == 1


@pytest.mark.parametrize(("heard", "stop"), [(1015.1, {}), (START, {"max_seconds": 2.3})], ids=["lease", "limit"])
def test_a_tick_at_the_deadline_moves_the_deadline_forward(heard: float, stop: dict[str, float]) -> None:
    cluster = training("a", **stop)
    cluster.now = heard
    cluster.feed(ev.Tick())
    cluster.feed(ev.Heartbeat("a"))
    engine = cluster.engine
    while not engine.ended and engine.workers["a"].alive:
        deadline = cluster.now = engine.next_deadline()
        cluster.feed(ev.Tick())
        assert engine.next_deadline() > deadline


def test_a_silent_worker_loses_its_leases_at_the_deadline_and_not_before() -> None:
    cluster = training("a", "b")
    old = cluster.header("a")
    cluster.now = START + 5
    cluster.finish("b")
    assert cluster.engine.next_deadline() <= START + LEASE_S
    cluster.now = START + LEASE_S - 0.01
    assert cluster.feed(ev.Tick()) == []
    cluster.now = START + LEASE_S
    effects = cluster.feed(ev.Tick())
    revoked = [e for e in effects if isinstance(e, ev.Revoke)]
    assert [(r.worker, r.shard) for r in revoked] == [("a", 0)]
    assert "worker a was silent for 10.0 s; a lease ends after 10 s" in revoked[0].reason
    version, (assignment,) = cluster.granted["b"]
    assert assignment.shard == 0
    assert assignment.step == old.step, "the same step is computed again"
    assert assignment.term > old.term
    # The worker wakes up, but its gradient is too late.
    (refusal,) = [e for e in cluster.feed(ev.Pushed((old,))) if isinstance(e, ev.Refuse)]
    assert refusal.code is Code.FENCED
    assert f"term {assignment.term} belongs to b" in refusal.reason
    assert version == 0


def test_a_worker_that_leaves_is_replaced_at_once_without_a_tick() -> None:
    cluster = training("a", "b")
    cluster.finish("b")
    effects = cluster.feed(ev.Left("a", "its connection broke"))
    assert [(e.worker, e.reason) for e in effects if isinstance(e, ev.Revoke)] == [("a", "its connection broke")]
    assert [a.shard for a in cluster.granted["b"][1]] == [0]


def test_a_gradient_still_counts_after_its_worker_dies() -> None:
    cluster = training("a", "b")
    cluster.finish("a")
    cluster.feed(ev.Left("a", "killed"))
    (update,) = [e for e in cluster.finish("b") if isinstance(e, ev.Apply)]
    assert [c.worker for c in update.gradients] == ["a", "b"]


def test_a_late_joiner_gets_work_from_the_busiest_worker() -> None:
    cluster = training("a", shards=4)
    cluster.feed(ev.Joined("late"))
    assert cluster.shards_of("late") == set(), "what is being computed stays where it is"
    cluster.feed(ev.Pulled("late"))
    cluster.finish("a")
    assert len(cluster.shards_of("late")) == len(cluster.shards_of("a")) == 2
    assert len(cluster.granted["late"][1]) == 1, "it has yet to read both"
    cluster.finish("late")
    cluster.finish("late")
    cluster.finish("a")
    assert len(cluster.granted["late"][1]) == 2


def test_unread_shards_go_to_a_worker_that_joins_while_others_are_read() -> None:
    cluster = Cluster(shards=4)
    cluster.join("a")
    (first,) = cluster.granted["a"][1]
    cluster.join("b")

    assert first.shard in cluster.shards_of("a"), "what is being read stays where it is"
    assert len(cluster.shards_of("b")) == 2
    cluster.to_training()
    # The same holds when a restarted server continues a job.
    state = cluster.engine.state(cluster.now)
    assert state is not None
    cluster.engine = Engine.restored(cluster.engine.job, BUILT_IN, state, cluster.engine.term, cluster.now)
    cluster.granted.clear()
    read: list[tuple[str, int]] = []
    cluster.join("a")
    assert len(cluster.granted["a"][1]) == 1
    cluster.join("b")
    while cluster.engine.version == 0:
        for worker in "ab":
            read += [(worker, a.shard) for a in cluster.granted.get(worker, (0, ()))[1]]
            cluster.finish(worker)
    assert sorted(shard for _, shard in read) == [0, 1, 2, 3]


def test_shards_go_to_workers_that_can_read_them() -> None:
    cluster = Cluster(shards=3)
    cluster.join("a", allowed_shards=frozenset({0, 1}))
    assert cluster.shards_of("a") == {0, 1}
    assert cluster.engine.shards[2].holder is None
    (wait,) = [w for w in cluster.engine.waits(cluster.now) if w.shard == 2]
    assert "waits for a worker to join" in wait.reason
    cluster.join("b", allowed_shards=frozenset({2}))
    assert cluster.shards_of("b") == {2}
    cluster.feed(ev.Left("b", "killed"))
    assert cluster.engine.shards[2].holder is None


def test_ssp_lets_a_shard_run_ahead_by_the_bound_and_no_further() -> None:
    cluster = training("fast", "slow", mode="ssp", staleness=2)
    steps = []
    while "fast" in cluster.granted and len(steps) < 9:
        steps.append(cluster.granted["fast"][1][0].step)
        cluster.finish("fast")
    assert steps == [0, 1, 2], "at most 2 ahead of the slowest, which is at 0"
    cluster.finish("slow")
    assert cluster.granted["fast"][1][0].step == 3


def test_async_applies_each_gradient_at_once_and_counts_its_staleness() -> None:
    cluster = training("fast", "slow", mode="async", steps=20, staleness=20)
    for version in range(20):
        assert cluster.granted["fast"][0] == version
        cluster.finish("fast")
    assert cluster.engine.clocks == [20, 0]
    assert cluster.engine.staleness == {0: 20}
    # The slow worker computed at version 0. The engine counts and reports this staleness.
    cluster.finish("slow")
    assert cluster.engine.staleness == {0: 20, 20: 1}


def test_policies_explain_a_wait_with_its_numbers() -> None:
    ssp = make_policy(TrainSection(mode="ssp", staleness=3), BUILT_IN, 3)
    assert slowest_shards([1, 0, 1, 0]) == [1, 3]
    assert (
        why_it_waits(ssp, [9, 4, 5, 9], 3, [1]) == "shard 3 at step 9 waits: slowest shard 1 is at 4, staleness bound 3"
    )
    sync = make_policy(TrainSection(mode="sync"), BUILT_IN, 3)
    assert why_it_waits(sync, [1, 0, 1, 0], 1, [1, 3]) == ""
    assert why_it_waits(sync, [1, 0, 1, 0], 2, [1, 3]) == "shard 2 at step 1 waits: round 0 misses shards 1, 3"


def test_a_wait_reports_the_worker_the_start_time_and_the_next_action() -> None:
    cluster = training("a", "b")
    cluster.now = START + 2
    cluster.finish("b")
    cluster.feed(ev.Tick())
    cluster.now = START + 6.5
    (wait,) = cluster.engine.waits(cluster.now)
    assert (wait.shard, wait.worker, wait.since_s) == (0, "a", 6.5)
    assert wait.reason == (
        "step 0 of shard 0 waits for worker a, which has been silent for 6.5 s; its lease ends if it stays silent, in "
        "3.5 s"
    )
    assert (wait.heard_s, wait.then, wait.due_s) == (6.5, "its lease ends if it stays silent", 3.5)


def test_the_job_fails_with_the_reason_when_the_last_worker_has_failed() -> None:
    cluster = training("a", "b")
    cluster.feed(ev.Failed("a", "no file train.csv"))
    assert cluster.ended() is None
    assert cluster.shards_of("b") == {0, 1}
    cluster.feed(ev.Failed("b", "no file train.csv"))
    assert cluster.ended() == ev.End("failed", "worker b: no file train.csv")


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_a_run_that_diverges_names_the_learning_rate_and_no_shard(mode: str) -> None:
    cluster = training("a", "b", mode=mode)
    cluster.feed(ev.Failed("a", "the loss is inf", "not_finite"))
    cluster.engine.version = 7
    cluster.feed(ev.Failed("b", "the loss is inf", "not_finite"))
    assert cluster.engine.failure == "not_finite"
    assert cluster.engine.reason.startswith("the run diverged: lower learning_rate=")
    assert "data.standardize = true" in cluster.engine.reason
    assert cluster.engine.reason.endswith("; worker b: the loss is inf")


def test_a_worker_that_keeps_sending_invalid_pushes_gets_no_more_work() -> None:
    cluster = training("liar", "honest")
    for number in range(1, 4):
        assert cluster.engine.workers["liar"].failure == ""
        effects = cluster.feed(ev.Misbehaved("liar", 0, 0, f"lie {number}"))
        assert refusals(effects) == [Code.INVALID]
        cluster.feed(ev.Pulled("liar"))
    assert "3 bad pushes, the last: lie 3" in cluster.engine.workers["liar"].failure
    assert cluster.shards_of("honest") == {0, 1}
    assert cluster.engine.clocks == [0, 0]


def run_with_losses(losses: list[float], **stop: Any) -> tuple[ev.End | None, int]:
    cluster = training("a", shards=1, **stop)
    for number, loss in enumerate(losses, start=1):
        cluster.finish("a", loss=loss)
        if cluster.engine.is_finishing:
            return cluster.score_result(), number
    return None, len(losses)


def test_training_stops_at_the_target_loss() -> None:
    end, rounds = run_with_losses([3.0, 0.26, 0.25, 0.1], target_loss=0.25)
    reason = "the loss of the last step, 0.25, reached the target 0.25; the result misses it, with a loss of 1"
    assert (end, rounds) == (ev.End("done", reason), 3)


def test_the_loss_is_weighted_by_samples() -> None:
    cluster = training("a", "b", shards=2)
    cluster.finish("a", loss=1.0, samples=1)
    (progress,) = [e for e in cluster.finish("b", loss=2.0, samples=3) if isinstance(e, ev.Progress)]
    assert progress.loss == pytest.approx(1.75)
    assert progress.samples == 4
    assert (progress.step, progress.version) == (1, 1)


def test_training_stops_when_the_loss_is_flat_for_three_rounds_in_a_row() -> None:
    calm_and_back = [1.0, 0.9999, 0.9998, 0.5, 0.49999, 0.49998, 0.49997, 0.4]
    end, rounds = run_with_losses(calm_and_back, tolerance=1e-3)
    assert rounds == 7
    assert end == ev.End("done", "converged: the loss changed by less than 0.1 % 3 times")


def test_training_stops_when_the_gradient_norm_has_been_small_for_three_rounds() -> None:
    cluster = training("a", shards=1, tolerance=1e-3)
    for norm in (1e-4, 1e-2, 1e-4, 1e-4):
        assert cluster.feed(ev.Measured(norm)) == []
    assert cluster.feed(ev.Measured(1e-4)) == [ev.BeginFinalLoss()]
    assert cluster.score_result() == ev.End("done", "converged: gradient norm 0.0001 below 0.001 3 times")


def test_training_stops_at_the_time_limit_even_if_no_worker_pushes() -> None:
    cluster = training("a", shards=1, max_seconds=4.0)
    assert cluster.engine.next_deadline() <= START + 4
    cluster.now = START + 4
    assert cluster.feed(ev.Tick()) == [ev.BeginFinalLoss()]
    for wait_s in (LEASE_S, PATIENCE_S):
        cluster.now += wait_s
        cluster.feed(ev.Tick())
    assert cluster.ended() == ev.End("done", "the time limit of 4 s is reached")
    assert (cluster.engine.ended_at, cluster.engine.is_loss_recent) == (START + 4, True)


def test_training_stops_after_the_last_step() -> None:
    end, rounds = run_with_losses([1.0] * 9, steps=7)
    assert (end, rounds) == (ev.End("done", "all 7 steps are complete"), 7)


def test_after_the_end_pushes_are_refused_and_nothing_else_happens() -> None:
    cluster = training("a", "b")
    header = cluster.header("a")
    cluster.feed(ev.StopRequested("enough"))
    (refusal,) = cluster.feed(ev.Pushed((header,)))
    assert isinstance(refusal, ev.Refuse)
    assert refusal.reason == "the job is over: enough"
    for event in (ev.Tick(), ev.Pulled("a"), ev.Joined("c"), ev.Left("b", "gone"), ev.StopRequested("again")):
        assert cluster.feed(event) == []
    assert cluster.engine.next_deadline() == math.inf


@pytest.mark.parametrize(
    ("rows", "batch", "batch_of", "epochs", "steps"),
    [
        ([10, 7], 0, "shard", 3.0, 3),
        ([10, 7], 4, "shard", 2.0, 6),
        ([10, 7], 4, "shard", 0.5, 2),
        ([8], 8, "shard", None, 200),
        ([80], 2, "shard", None, 400),
        ([10, 7], 0, "step", 3.0, 3),
        ([10, 7], 4, "step", 2.0, 10),
        ([10, 7], 17, "step", 2.0, 2),
    ],
)
def test_an_epoch_is_as_many_steps_as_the_largest_shard_or_all_rows_need(
    rows: list[int], batch: int, batch_of: str, epochs: float | None, steps: int
) -> None:
    job = Job.from_dict(
        {
            "task": {"use": "anything"},
            "data": {"source": "anywhere", "shards": len(rows), "batch_size": batch, "batch_of": batch_of},
            "train": {} if epochs is None else {"epochs": epochs},
        }
    )
    engine = Engine(job, BUILT_IN)
    engine.handle(ev.Joined("a"), 0.0)
    for count in rows:
        (grant,) = engine.handle(ev.Pulled("a"), 0.0)
        assert isinstance(grant, ev.Grant)
        (assignment,) = grant.assignments
        engine.handle(ev.StatsReceived("a", assignment.shard, assignment.term, count), 0.0)
    assert engine.total_steps == steps


def test_a_job_without_workers_says_so_once_and_mentions_its_deadline_only_after_a_minute() -> None:
    cluster = Cluster(shards=3)
    cluster.feed(ev.Tick())
    assert [wait.reason for wait in cluster.engine.waits(cluster.now + 12)] == ["the job waits for a worker to join"]
    (wait,) = cluster.engine.waits(cluster.now + 120)
    assert wait.reason == "the job waits for a worker to join; the job fails if that does not happen, in 58 minutes"


def test_a_single_step_is_not_called_steps() -> None:
    assert all_complete(Cluster().engine.job, 1).reason == "the only step is complete"


def test_a_push_after_the_end_of_training_is_refused_but_not_counted_as_a_fault() -> None:
    cluster = training("a", "b", mode="async", max_seconds=1)
    cluster.finish("a")
    cluster.now += 1
    cluster.feed(ev.Tick())
    assert cluster.engine.is_finishing
    assert [each.code for each in cluster.finish("b") if isinstance(each, ev.Refuse)] == [ev.Code.SUPERSEDED]
    assert (cluster.engine.version, cluster.engine.leases.rejected()) == (1, {})
