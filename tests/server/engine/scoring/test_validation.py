"""When θ is validated, and what follows from the scores."""

from __future__ import annotations

import math

import pytest

from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.server.engine.events import Code, GradientHeader, Kind
from paramserver.server.engine.scoring.validation import Validation
from paramserver.wire.job.methods import BUILT_IN
from tests.support.server.validated_training import Training, make_job


@pytest.mark.parametrize("workers", [("a",), ("a", "b")])
def test_theta_is_validated_after_every_epoch_and_at_the_end_and_the_best_is_kept(workers: tuple[str, ...]) -> None:
    training = Training(make_job(3.5), 0.5, 0.7, 0.3, 0.4)
    training.join(*workers)
    training.finish()
    assert training.validated() == [(1.0, 4), (2.0, 8), (3.0, 12), (3.5, 14)]
    assert training.kept() == [4, 12]
    assert training.engine.reason == "all 14 steps are complete"


@pytest.mark.parametrize(
    ("every", "epochs"), [(0.5, [0.5, 1.0, 1.5, 2.0]), (0.1, [n / 4 for n in range(1, 9)]), (1.3, [1.5, 2.0])]
)
def test_an_interval_ends_with_the_first_step_after_it(every: float, epochs: list[float]) -> None:
    training = Training(make_job(2, every=every), *[1.0] * 8)
    training.join("a")
    training.finish()
    assert [epoch for epoch, _ in training.validated()] == epochs


def test_no_interval_is_missed_by_rounding() -> None:
    validation = Validation(make_job(every=0.7), steps_per_epoch=10)
    assert 0.7 * 10 > 7 - 1e-12
    assert [step for step in range(12) if validation.is_due(step)] == [7, 8, 9, 10, 11]


def test_early_stopping_ends_training_when_patience_runs_out() -> None:
    training = Training(make_job(9, early_stopping=2), 0.5, 0.6, 0.4, 0.4, math.nan)
    training.join("a", "b")
    training.finish()
    assert training.engine.version == 20
    assert training.kept() == [4, 12]
    assert training.engine.reason == (
        "early stopping: 2 validations without a lower loss; the lowest was 0.4 after epoch 3"
    )


def with_score(training: Training, name: str, *values: float) -> None:
    """Make every validation report another score besides its loss."""
    scored, left = training.scored, iter(values)
    training.scored = lambda worker, loss: scored(worker, loss)._replace(metrics=((name, next(left)),))  # type: ignore[method-assign]


@pytest.mark.parametrize(("watch", "name", "sign"), [("auc", "auc", 1), ("max f1", "f1", 1), ("min cost", "cost", -1)])
def test_any_score_can_decide_which_theta_is_the_best(watch: str, name: str, sign: int) -> None:
    training = Training(make_job(9, early_stopping=2, watch=watch), 0.5, 0.4, 0.3, 0.2)
    with_score(training, name, sign * 0.7, sign * 0.9, sign * 0.8, math.nan)
    training.join("a", "b")
    training.finish()
    assert training.kept() == [4, 8]
    better, best = ("higher", "highest") if sign == 1 else ("lower", "lowest")
    assert training.engine.reason == (
        f"early stopping: 2 validations without a {better} {name}; the {best} was {sign * 0.9} after epoch 2"
    )


def test_a_missing_score_ends_the_job_and_lists_the_available_ones() -> None:
    training = Training(make_job(watch="auc"), 0.5)
    with_score(training, "rmse", 1.0)
    training.join("a")
    training.act(training.until(Kind.VALIDATION))
    assert (training.engine.phase, training.engine.failure) == ("failed", "job")
    assert training.engine.reason == ("stop.watch = 'auc', but the validation has no such score. Allowed: loss, rmse")


def test_training_that_ends_during_a_validation_still_scores_the_last_theta() -> None:
    training = Training(make_job(9, mode="async", max_seconds=5), 0.5, 0.4)
    training.join("a", "b")
    validating = training.until(Kind.VALIDATION)
    training.act("b" if validating == "a" else "a")
    training.now += 5
    training.feed(ev.Tick())
    training.finish()
    assert training.validated()[-1][1] == training.engine.version
    assert training.engine.reason == "the time limit of 5 s is reached"


def test_another_worker_repeats_a_validation_that_was_not_sent() -> None:
    training = Training(make_job(2), 0.5, 0.4)
    training.join("a", "b")
    first = training.until(Kind.VALIDATION)
    late = training.scored(first, 0.1)
    del training.work[first]
    training.feed(ev.Left(first, "killed"))
    training.finish()
    assert training.validated() == [(1.0, 4), (2.0, 8)]
    assert late not in [effect.scored for effect in training.effects if isinstance(effect, ev.Validated)]


def test_duplicate_scores_and_scores_from_an_old_lease_do_not_count() -> None:
    training = Training(make_job(2), 0.5, 0.4)
    training.join("a", "b")
    first = training.until(Kind.VALIDATION)
    scored = training.scored(first, 0.5)
    assert not training.feed(scored._replace(term=scored.term - 1))
    training.act(first)
    assert not training.feed(scored._replace(loss=0.1))
    assert training.kept() == [4]


def test_without_rounds_nothing_changes_theta_during_the_last_validation() -> None:
    training = Training(make_job(1, "async"), 0.5)
    training.join("a", "b")
    # Shard 1 has one more step than the job needs.
    last = training.until(Kind.VALIDATION)
    version = training.engine.version
    assert training.engine.clocks == [4, 4]
    assert training.engine.reason == "all 4 steps are complete"
    header = GradientHeader(last, 0, training.engine.shards[0].term, 4, version, 1, 1.0)
    (refusal,) = training.feed(ev.Pushed((header,)))
    assert isinstance(refusal, ev.Refuse)
    assert refusal.code is Code.SUPERSEDED
    training.act(last)
    for _ in range(2):
        training.act(training.until(Kind.LOSS))
    assert (training.engine.phase, training.engine.version) == ("done", version)


def test_a_time_limit_ends_training_but_not_the_last_validation() -> None:
    training = Training(make_job(9, max_seconds=10), 0.5)
    training.join("a")
    training.until(Kind.GRADIENT)
    while training.engine.version < 2:
        training.act("a")
    training.now += 10
    training.feed(ev.Tick())
    assert not training.engine.ended
    assert training.engine.next_deadline() > training.now
    # What the worker was computing no longer counts.
    del training.work["a"]
    training.feed(ev.Pulled("a"))
    training.finish()
    assert training.kept() == [2]
    assert training.engine.reason == "the time limit of 10 s is reached"


def until_only_one_validates(training: Training) -> tuple[str, str]:
    """Return the name of the worker that validates, and that of the other, which has nothing to do."""
    first = training.until(Kind.VALIDATION)
    (other,) = {"a", "b"} - {first}
    while other in training.work:
        training.act(other)
    return first, other


def pass_time(training: Training, seconds: float) -> None:
    """Let time pass, in which the workers only send heartbeats."""
    end = training.now + seconds
    while training.now < end and not training.engine.ended:
        training.now += 5
        training.feed(ev.Heartbeat("a"))
        training.feed(ev.Heartbeat("b"))
        training.feed(ev.Tick())


def test_a_hanging_validation_is_repeated_by_another_worker_with_a_longer_deadline() -> None:
    training = Training(make_job(2), 0.5, 0.4)
    training.join("a", "b")
    first, other = until_only_one_validates(training)
    pass_time(training, 590)
    assert training.engine.shards[0].holder == first, "nobody knows yet how long a validation takes"
    pass_time(training, 15)
    assert training.engine.shards[0].holder == other
    # It was only slow. Its scores come too late, but its time counts.
    pass_time(training, 595)
    del training.work[first]
    training.feed(ev.Pulled(first))
    while training.work[other][1][0].kind is not Kind.VALIDATION:
        training.act(other)
    pass_time(training, 3000)
    assert training.engine.shards[0].holder == other
    training.finish()
    assert training.validated() == [(1.0, 4), (2.0, 8)]


def test_a_validation_that_hangs_everywhere_fails_the_job_at_the_announced_time() -> None:
    training = Training(make_job(1), 0.5)
    training.join("a", "b")
    until_only_one_validates(training)
    pass_time(training, 1250)
    (wait,) = training.engine.waits(training.now)
    assert "the final scoring of shard 0" in wait.reason
    assert wait.then == "no other worker can take it over, and the job fails if it does not finish"
    assert wait.HasField("due_s")
    due = training.now + wait.due_s
    pass_time(training, 30 * 24 * 3600)
    assert training.engine.phase == "failed"
    assert due <= training.now <= due + 5
    assert "has validated for 4200.0 s, and no other worker can replace it: it probably hangs" in training.engine.reason


def test_a_worker_that_validates_may_be_silent_for_longer() -> None:
    training = Training(make_job(2), 0.5, 0.4)
    training.join("a")
    training.until(Kind.GRADIENT)
    intervals = []
    while not training.engine.ended:
        training.now += 0.01
        training.feed(ev.Tick())
        intervals.append((training.work["a"][1][0].kind, training.engine.workers["a"].heartbeat_s))
        training.act("a")
    longest = training.engine.longest_heartbeat_s
    assert {interval for kind, interval in intervals if kind is Kind.VALIDATION} == {longest}
    assert min(interval for _, interval in intervals) < longest


def test_the_job_fails_if_no_worker_joins_for_the_last_validation() -> None:
    training = Training(make_job(1))
    training.join("a")
    training.feed(ev.Left(training.until(Kind.VALIDATION), "killed"))
    training.now += 4000
    training.feed(ev.Tick())
    assert training.engine.phase == "failed"
    assert "shard 0 waited" in training.engine.reason


@pytest.mark.parametrize("is_last", [False, True])
def test_a_restored_engine_continues_its_validations(is_last: bool) -> None:
    job = make_job(1 if is_last else 3, early_stopping=2)
    training = Training(job, 0.5)
    training.join("a")
    worker = training.until(Kind.VALIDATION)
    if not is_last:
        training.act(worker)
    state = training.engine.state(training.now)
    assert state is not None
    state = type(state).model_validate_json(state.model_dump_json())
    again = Training(job, 0.6, 0.7, engine=Engine.restored(job, BUILT_IN, state, training.engine.term, training.now))
    again.join("b")
    again.finish()
    if is_last:
        assert again.validated() == [(1.0, 4)]
    else:
        assert again.validated() == [(2.0, 8), (3.0, 12)]
        assert "early stopping" in again.engine.reason or "complete" in again.engine.reason
        assert again.kept() == []
