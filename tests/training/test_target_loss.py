"""`target_loss` is checked against enough steps, and a job's reason describes its result correctly."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.server.engine.stopping import target_period
from tests.support.jobs import make_job

X = np.random.default_rng(0).normal(size=(100, 2))
Y = X @ [2.0, -1.0] + np.random.default_rng(1).normal(size=100)
LEAST_LOSS = float(np.linalg.lstsq(np.c_[X, np.ones(100)], Y, rcond=None)[1][0] / 100)


def train(**settings: Any) -> ps.Result:
    usual: dict[str, Any] = {"optimizer": "sgd", "learning_rate": 0.01, "batch_size": 8, "shards": 2, "steps": 200}
    return ps.train("linear_regression", (X, Y), workers=0, **usual | settings)


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_lucky_batches_do_not_reach_a_target_that_no_model_reaches(mode: str) -> None:
    target = 0.95 * LEAST_LOSS
    result = train(mode=mode, target_loss=target)
    assert min(point.loss for point in result.history) < target
    assert result.cause == "steps"


def test_the_reason_has_the_mean_over_all_rows() -> None:
    result = train(target_loss=1e9, learning_rate=1e-12)
    subject, loss, *_ = result.reason.split(", ")
    assert subject == "the mean loss of the last 13 steps"
    assert float(loss) == pytest.approx(np.mean((result.predict(X) - Y) ** 2), rel=1e-4)


def test_an_extended_run_stops_at_the_same_step_with_a_result_that_reaches_the_target(tmp_path: Path) -> None:
    target = 2 * LEAST_LOSS
    expected = train(target_loss=target)
    assert expected.cause == "target"
    assert np.mean((expected.predict(X) - Y) ** 2) <= target
    for steps in (5, expected.steps - 3, expected.steps, 200):
        result = train(target_loss=target, steps=steps, run=tmp_path / "run")
    assert (result.reason, result.theta_sha256) == (expected.reason, expected.theta_sha256)


def test_the_reason_says_if_the_last_update_has_spoiled_the_result(tmp_path: Path) -> None:
    for steps in (1, 2, 3):
        result = train(target_loss=10, batch_size=0, learning_rate=2, steps=steps, run=tmp_path / "run")
        assert result.cause == "missed_target"
        assert any("reached target_loss=10. Set a lower target" in note for note in result.data.notes)
        _, loss = result.reason.split("; the result misses it, with a loss of ")
        loss = loss.removesuffix(", but the model is no better than a constant")
        assert float(loss) == pytest.approx(np.mean((result.predict(X) - Y) ** 2), rel=1e-4)


@pytest.mark.parametrize(("batch_size", "steps"), [(100, 100), (10_000, 10), (500_000, 2), (0, 1)])
def test_large_data_is_judged_before_the_end_of_an_epoch(batch_size: int, steps: int) -> None:
    job = make_job(data={"shards": 2, "batch_size": batch_size, "batch_of": "step"})
    assert target_period(job, [500_000, 500_000]) == steps
