"""Workers save time only if the steps are long and many."""

from __future__ import annotations

import pytest

from paramserver.training.in_process.speed import seconds_saved


@pytest.mark.parametrize(("steps", "step_s", "pays"), [(10_000, 0.1, True), (10_000, 0.001, False), (10, 0.1, False)])
def test_workers_pay_off_if_steps_are_long_and_many(steps: int, step_s: float, pays: bool) -> None:
    assert (seconds_saved(steps, step_s, shards=4, workers=4) > 0) == pays


def test_the_worker_with_the_most_shards_sets_the_pace() -> None:
    two, three, four = (seconds_saved(10_000, 0.1, shards=4, workers=workers) for workers in (2, 3, 4))
    assert three < two < four
