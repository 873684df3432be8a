"""The planner chooses the simplest of the fast set-ups, and gives a reason for rejecting each of the others."""

from __future__ import annotations

import math

import pytest

from paramserver.lab.planner.comparison import (
    SetUp,
    Target,
    choose,
    relative_steps,
    set_up,
    shown,
    target_of,
    why_not,
)
from paramserver.training.in_process.speed import Speed


def compared(alone_s: float, steps: float, cores: int = 4) -> list[SetUp]:
    speed = Speed(alone_s, shards=4, cores=cores)
    return [set_up(speed, workers, steps, {}, {}) for workers in (0, 1, 2, 4)]


@pytest.mark.parametrize(
    ("alone_s", "steps", "workers"),
    [
        (0.001, 10_000, 0),
        (0.1, 10_000, 4),
        # Starting the processes takes longer than the training.
        (0.1, 10, 0),
    ],
)
def test_workers_pay_off_if_steps_are_long_and_many(alone_s: float, steps: int, workers: int) -> None:
    assert choose(compared(alone_s, steps)).workers == workers


def test_more_workers_must_save_time() -> None:
    found = compared(0.1, 10_000, cores=2)
    assert choose(found).workers == 2


def test_other_settings_must_save_much_time() -> None:
    found = compared(0.1, 10_000)
    speed = Speed(0.1, shards=4, cores=4)
    for steps, is_chosen in ((9_000, False), (5_000, True)):
        other = set_up(speed, 4, steps, {"train.mode": "async"}, {})
        assert (choose([*found, other]) is other) == is_chosen


def test_workers_that_hardly_save_time_are_not_used_with_other_settings_either() -> None:
    speed = Speed(0.001, shards=4, cores=4, exchange_s={1: 0.0, 4: 0.0007}, start_s={0: 0.0})
    found = [set_up(speed, workers, 10_000, {}, {}) for workers in (0, 4)]
    assert found[1].seconds < found[0].seconds
    larger = [set_up(speed, workers, 1_000, {"data.batch_size": 512}, {}) for workers in (0, 4)]
    assert choose(found).workers == 0
    assert choose([*found, *larger]) is larger[0]


def test_the_reason_names_the_largest_cost() -> None:
    alone, _, two, _ = compared(0.001, 10_000)
    assert why_not(two, alone) == "messages take 84 % of a step"
    alone, one, *_ = compared(0.1, 10)
    assert why_not(one, alone) == "starting takes 1.5 s"
    *_, two, four = compared(0.1, 10_000, cores=2)
    assert why_not(four, two) == "more workers than cores"
    never = set_up(Speed(0.1, 4, 4), 4, math.inf, {"train.mode": "async"}, {})
    assert why_not(never, alone) == "diverges"


def test_the_table_lists_the_chosen_set_up_first_and_always_includes_the_one_without_workers() -> None:
    found = compared(0.1, 10_000)
    assert [each.workers for each in shown(found, choose(found))] == [4, 2, 0]
    assert [each.workers for each in shown(found, choose(found), count=1)] == [4, 0]


def test_a_target_loss_is_reached_when_the_mean_loss_is_as_low() -> None:
    losses = [5.0, 1.0, 5.0, 3.0, 2.0, 1.0]
    assert Target(1.0).reached(losses) == 2
    assert Target(2.5, steps=2).reached(losses) == 5
    assert Target(0.5).reached(losses) is None
    assert Target(0.5, steps=9).reached(losses) is None


def test_the_same_training_reaches_the_target_before_its_end() -> None:
    losses = [1 / (1 + step) for step in range(100)]
    assert target_of(losses).reached(losses) == 80
    assert target_of([3.0]).reached([3.0]) == 1


def test_trainings_are_compared_by_the_loss_that_both_reach() -> None:
    known = [1 / (1 + step) for step in range(100)]
    target = target_of(known)
    half_as_fast = [1 / (1 + step / 2) for step in range(400)]
    assert relative_steps(target, known, known) == 1
    for length in (400, 100, 40):
        assert relative_steps(target, known, half_as_fast[:length]) == pytest.approx(2, rel=0.2)
    diverged = [1.0 + step for step in range(100)]
    assert relative_steps(target, known, diverged) == 10
    assert relative_steps(target, known, []) == math.inf
