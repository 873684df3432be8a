"""An unbiased compressor trains as in a plain numpy loop once error feedback is turned off."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.lab.simulation import Moment
from paramserver.testing import check

X = np.random.default_rng(0).normal(size=(200, 20))
Y = X @ np.linspace(-1, 1, 20)
SGD: dict[str, Any] = {"optimizer": "sgd", "learning_rate": 0.02, "batch_size": 0}
ADVICE = r"error feedback is on.* set error_feedback=False \(in a job file: wire\.error_feedback = false\)"

pytestmark = pytest.mark.filterwarnings("ignore:overflow encountered", "ignore:invalid value encountered")


class Line:
    def init(self, _rng: np.random.Generator, _batch: ps.Batch) -> dict[str, Any]:
        return {"w": np.zeros(20)}

    def loss_and_grad(self, params: dict[str, Any], batch: ps.Batch) -> tuple[float, dict[str, Any]]:
        error = batch.x @ params["w"] - batch.y
        return float(np.mean(error**2)), {"w": 2 * batch.x.T @ error / len(error)}


class Slope(Line):
    """Its loss and gradient stay finite, so only the residual can overflow."""

    def loss_and_grad(self, _params: dict[str, Any], _batch: ps.Batch) -> tuple[float, dict[str, Any]]:
        return 1.0, {"w": np.ones(20, np.float32)}


class Tenth:
    """Sends a random tenth of the values, times ten."""

    def encode(self, gradient: Any, rng: np.random.Generator) -> Any:
        count = max(1, gradient.size // 10)
        return gradient[rng.permutation(gradient.size)[:count]] * (gradient.size / count)

    def decode(self, numbers: Any, size: int, rng: np.random.Generator) -> Any:
        return np.bincount(rng.permutation(size)[: len(numbers)], numbers, size)


class TenthScaledLate(Tenth):
    def encode(self, gradient: Any, rng: np.random.Generator) -> Any:
        return gradient[rng.permutation(gradient.size)[:2]]

    def decode(self, numbers: Any, size: int, rng: np.random.Generator) -> Any:
        return 10 * super().decode(numbers, size, rng)


def test_without_error_feedback_every_push_is_compressed_and_nothing_is_kept() -> None:
    steps, w = 70, np.zeros(20)
    for step in range(steps):
        kept = np.random.default_rng([0, 0, step]).permutation(20)[:2]
        w[kept] -= 0.02 * 10 * (2 * X.T @ (X @ w - Y) / 200)[kept]
    seen: list[Moment] = []
    result = ps.simulate(
        Line, (X, Y), workers=1, push=Tenth, error_feedback=False, steps=steps, until=seen.append, **SGD
    )
    assert result.theta["w"] == pytest.approx(w, abs=1e-5)
    assert seen[-1].pushed_bytes == steps * 2 * 4


@pytest.mark.parametrize(("model", "compressor"), [(Line, Tenth), (Slope, Tenth), (Slope, TenthScaledLate)])
def test_a_divergence_names_error_feedback_and_its_switch(model: Any, compressor: Any) -> None:
    with pytest.raises(ps.JobFailed, match=ADVICE):
        ps.simulate(model, (X, Y), workers=2, push=compressor, exact_every=1000, steps=1000, **SGD)


def test_a_rising_loss_names_error_feedback_only_if_it_is_on(caplog: pytest.LogCaptureFixture) -> None:
    ps.simulate(Line, (X, Y), workers=2, push=Tenth, steps=40, **SGD)
    assert "error_feedback=False" in caplog.text
    with pytest.raises(ps.JobFailed, match="the run diverged: lower learning_rate=100"):
        ps.simulate(Line, (X, Y), workers=2, push=Tenth, error_feedback=False, steps=99, **SGD | {"learning_rate": 100})


def test_check_accepts_an_unbiased_compressor_with_the_switch() -> None:
    check(Tenth, error_feedback=False)
    with pytest.raises((AssertionError, ps.JobFailed), match=ADVICE):
        check(Tenth)
