"""Every loss gives the same fit as scikit-learn, for any unit of the labels."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from sklearn.linear_model import HuberRegressor, PoissonRegressor, QuantileRegressor
from sklearn.metrics import mean_pinball_loss, mean_poisson_deviance

import paramserver as ps

RNG = np.random.default_rng(0)
X = RNG.normal(size=(600, 4))
Y = 5 + X @ [0.5, -0.3, 0.2, 0] + 0.3 * RNG.standard_t(2, 600)
COUNTS = RNG.poisson(np.exp(1 + X @ [0.5, -0.3, 0.2, 0])).astype(float)

SAME: list[tuple[str, dict[str, Any], Any, float]] = [
    ("huber", {}, HuberRegressor(alpha=0, max_iter=1000), 1e-3),
    ("absolute", {}, QuantileRegressor(alpha=0), 0.02),
    ("quantile", {"quantile": 0.9}, QuantileRegressor(quantile=0.9, alpha=0), 0.05),
]


@pytest.mark.exhaustive
@pytest.mark.parametrize("unit", [1e-5, 1, 1e5])
@pytest.mark.parametrize(("loss", "options", "reference", "precision"), SAME, ids=[each[0] for each in SAME])
def test_a_linear_model_predicts_like_scikit_learn(
    loss: str, options: dict[str, Any], reference: Any, precision: float, unit: float
) -> None:
    result = ps.train("linear_regression", (X, Y * unit), options={"loss": loss, **options}, workers=0)
    assert result.reason.startswith("converged")
    assert result.predict(X) / unit == pytest.approx(reference.fit(X, Y).predict(X), abs=precision)


def test_poisson_predicts_the_expected_count() -> None:
    options = {"loss": "poisson", "alpha": 0.0}
    result = ps.train("linear_regression", (X, COUNTS), test=(X, COUNTS), options=options, workers=0)
    expected = PoissonRegressor(alpha=0, tol=1e-8).fit(X, COUNTS).predict(X)
    assert result.predict(X) == pytest.approx(expected, rel=1e-4)
    assert result.metrics["test_poisson_deviance"] == pytest.approx(mean_poisson_deviance(COUNTS, expected))


def test_most_labels_may_be_zero() -> None:
    y = np.where(RNG.random(600) < 0.7, 0, Y)
    result = ps.train("linear_regression", (X, y), options={"loss": "absolute"}, workers=0)
    assert np.abs(result.predict(X)).max() < 0.01


def test_a_quantile_model_is_scored_with_the_quantile_loss() -> None:
    options = {"loss": "quantile", "quantile": 0.9}
    result = ps.train("linear_regression", (X, Y), test=(X, Y), options=options, workers=0)
    assert result.metrics["test_coverage"] == pytest.approx(0.9, abs=0.01)
    assert result.metrics["test_pinball_loss"] == pytest.approx(mean_pinball_loss(Y, result.predict(X), alpha=0.9))


@pytest.mark.exhaustive
@pytest.mark.parametrize("hidden", [(), (8,)])
@pytest.mark.parametrize(("loss", "quantile"), [("huber", 0.5), ("absolute", 0.5), ("quantile", 0.9), ("poisson", 0.5)])
def test_the_estimator_takes_every_loss(hidden: tuple[int, ...], loss: str, quantile: float) -> None:
    y = 100 * (COUNTS if loss == "poisson" else Y)
    model = ps.Regressor(hidden=hidden, loss=loss, quantile=quantile).fit(X, y)
    if loss == "poisson":
        assert model.predict(X).mean() == pytest.approx(y.mean(), rel=0.05)
    else:
        assert (y < model.predict(X)).mean() == pytest.approx(quantile, abs=0.05)


@pytest.mark.parametrize("quantile", [0.005, 0.995])
def test_an_extreme_quantile_covers_its_share_of_the_labels(quantile: float) -> None:
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(20_000, 1)), rng.exponential(size=20_000)
    result = ps.train("linear_regression", x, y, loss="quantile", quantile=quantile, workers=0)
    assert np.mean(y <= result.predict(x)) == pytest.approx(quantile, abs=0.001)


def test_counts_in_another_unit_have_the_same_slope() -> None:
    rng = np.random.default_rng(0)
    x = rng.normal(size=(3000, 1))
    y = rng.poisson(np.exp(x[:, 0]))
    found = [ps.train("linear_regression", x, y * unit, loss="poisson", workers=0).theta["w"] for unit in (1, 1e-6)]
    assert found[0] == pytest.approx(found[1], rel=1e-3)
