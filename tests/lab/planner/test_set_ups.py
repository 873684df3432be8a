"""The planner compares trainings by the loss that they reach, and chooses the simplest of the fast set-ups."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from paramserver.lab.planner.set_ups import SetUp, choose, note, relative_steps, step_seconds, target_of
from paramserver.lab.trials.trial import Curve, Target


def set_up(workers: int, seconds: float, recipe: str = "") -> SetUp:
    return SetUp("", workers, recipe, {}, steps=1, step_s=seconds, start_s=0)


def curve(losses: Iterable[float]) -> Curve:
    return [*enumerate(losses, 1)]


@pytest.mark.parametrize(
    ("others", "notes"),
    [
        ([set_up(2, 120)], ["chosen", ""]),
        ([set_up(2, 95)], ["chosen", "hardly faster"]),
        ([set_up(2, 60), set_up(4, 58)], ["", "chosen", "hardly faster"]),
        ([set_up(4, 80, "async")], ["chosen", "saves too little to change settings"]),
        ([set_up(0, 60, "twice the batch"), set_up(4, 58, "twice the batch")], ["", "chosen", "hardly faster"]),
        ([SetUp("", 4, "async", {})], ["chosen", "diverges"]),
    ],
)
def test_more_workers_must_save_time_and_other_settings_much_time(others: list[SetUp], notes: list[str]) -> None:
    set_ups = [set_up(0, 100), *others]
    assert [note(each, choose(set_ups)) for each in set_ups] == notes


def test_slow_first_steps_do_not_count() -> None:
    assert step_seconds([(9.0 + step, 0.0) for step in range(3)]) == 1
    assert step_seconds([(9.0, 0.0)]) == 9


def test_a_target_is_reached_when_the_mean_score_is_as_good() -> None:
    losses = curve([5.0, 1.0, 5.0, 3.0, 2.0, 1.0])
    assert Target(1.0).reached(losses) == 2
    assert Target(2.5, points=2).reached(losses) == 5
    assert Target(4.0, points=2).reached(losses, sign=-1) == 4
    assert Target(0.5).reached(losses) is None
    assert Target(9.0, points=9).reached(losses) is None


def test_trainings_are_compared_by_the_loss_that_both_reach() -> None:
    known = curve(1 / (1 + step) for step in range(100))
    target = target_of(known)
    assert target.reached(known) == 80
    assert relative_steps(target, known, known) == 1
    half_as_fast = curve(1 / (1 + step / 2) for step in range(400))
    for length in (400, 100, 40):
        assert relative_steps(target, known, half_as_fast[:length]) == pytest.approx(2, rel=0.2)
    assert relative_steps(target, known, curve(1.0 + step for step in range(100))) == 10
    assert relative_steps(target, known, known[:3]) == 1, "a short trial has not diverged"
