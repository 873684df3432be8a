"""The comparison with the whole batch says right, wrong, or why it cannot compare."""

from __future__ import annotations

import numpy as np
import pytest

from paramserver.launch.check.gradients import judge
from paramserver.launch.check.trial import Conditions


@pytest.mark.parametrize(
    ("factor", "conditions", "start"),
    [
        (1.00001, Conditions(2), "right:"),
        (1.00001, Conditions(2, "noise"), "right:"),
        (1.01, Conditions(2), "wrong: the gradient of the parts differs by 1.0%"),
        (1.01, Conditions(2, "noise"), "cannot compare: noise"),
        (1.01, Conditions(2, is_low_precision=True), "cannot compare: the gradients differ by 1.0%"),
        (2, Conditions(2, is_low_precision=True), "wrong:"),
        (1, Conditions(1), "cannot compare: the batches are too small"),
        (np.nan, Conditions(2), "cannot compare: a gradient is not finite"),
    ],
)
def test_only_an_unexplained_difference_is_wrong(factor: float, conditions: Conditions, start: str) -> None:
    whole = np.arange(5, dtype=np.float32)
    verdict = judge(factor * whole, whole, conditions, Conditions(1))
    assert (verdict.text[: len(start)], verdict.is_wrong) == (start, start.startswith("wrong"))


def test_gradients_of_zero_are_not_called_right() -> None:
    assert judge(np.zeros(3), np.zeros(3), Conditions(2), Conditions(1)).text.startswith("cannot compare:")
