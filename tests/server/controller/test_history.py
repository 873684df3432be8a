"""The history of losses."""

from __future__ import annotations

from itertools import pairwise

import pytest

from paramserver.server.controller.history import MAX_HISTORY_POINTS, MAX_VALIDATIONS, POINTS_PER_REPLY, History
from paramserver.server.engine.events import Progress, Scored, Validated


def history(*steps: int) -> History:
    found = History()
    for step in steps:
        found.record(Progress(step, step, 1 / step, 10 * step, 0.1 * step))
    return found


def test_history_columns_end_at_the_requested_point() -> None:
    found = history(1, 2, 3, 5)
    assert found.columns(until=4)["step"].tolist() == [1, 2, 3]
    assert History.of(found.columns()).after(2) == found.after(2)


@pytest.mark.long
def test_a_long_history_keeps_its_start_its_recent_points_and_a_sample_of_the_rest() -> None:
    steps = 5 * MAX_HISTORY_POINTS
    found = history(*range(1, MAX_HISTORY_POINTS + 1))
    assert found.columns()["step"].tolist() == list(range(1, MAX_HISTORY_POINTS + 1)), "a short one is complete"
    for step in range(MAX_HISTORY_POINTS + 1, steps + 1):
        found.record(Progress(step, step, 1 / step, 10 * step, 0.1 * step))
    columns = found.columns()
    kept = columns["step"].tolist()
    assert len(kept) <= MAX_HISTORY_POINTS
    assert kept[0] == 1
    assert kept[-MAX_HISTORY_POINTS // 2 :] == list(range(steps - MAX_HISTORY_POINTS // 2 + 1, steps + 1))
    assert max(after - before for before, after in pairwise(kept)) <= 100
    assert columns["samples"].tolist() == [10 * step for step in kept], "each point stays whole"
    assert [point.step for point in found.after(steps - 3)] == [steps - 2, steps - 1, steps]
    assert len(found.after(0)) == POINTS_PER_REPLY


def test_many_validations_are_thinned_out_too_but_not_the_best() -> None:
    found, best = History(), 1235
    for version in range(1, 4 * MAX_VALIDATIONS):
        scored = Scored("w", 0, 1, version, version, float(version != best))
        found.record_validation(Validated(scored, version / 2, 0.0), best if version >= best else 1)
    versions = [each.version for each in found.validations]
    assert len(versions) <= MAX_VALIDATIONS
    assert versions == sorted(versions)
    assert {1, best, 4 * MAX_VALIDATIONS - 1} <= set(versions)
    validation = found.find_validation(best)
    assert validation is not None
    assert validation.loss == 0
    assert found.find_validation(2) is None
