"""The Poisson loss gives the same fit as scikit-learn, for any unit of the labels."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from sklearn.linear_model import PoissonRegressor
from sklearn.metrics import mean_poisson_deviance

import paramserver as ps

RNG = np.random.default_rng(0)
X = RNG.normal(size=(600, 4))
COUNTS = RNG.poisson(np.exp(1 + X @ [0.5, -0.3, 0.2, 0])).astype(float)


def test_poisson_predicts_the_expected_count() -> None:
    options = {"loss": "poisson", "alpha": 0.0}
    result = ps.train("linear_regression", (X, COUNTS), test=(X, COUNTS), options=options, workers=0)
    expected = PoissonRegressor(alpha=0, tol=1e-8).fit(X, COUNTS).predict(X)
    assert result.predict(X) == pytest.approx(expected, rel=1e-4)
    assert result.metrics["test_poisson_deviance"] == pytest.approx(mean_poisson_deviance(COUNTS, expected))


@pytest.mark.exhaustive
@pytest.mark.parametrize("hidden", [(), (8,)])
def test_the_estimator_takes_the_poisson_loss(hidden: tuple[int, ...]) -> None:
    model = ps.Regressor(hidden=hidden, loss="poisson").fit(X, 100 * COUNTS)
    assert model.predict(X).mean() == pytest.approx(100 * COUNTS.mean(), rel=0.05)
    assert (model.predict(10 * X) > 0).all()


@pytest.mark.parametrize(
    ("model", "labels", "settings", "message"),
    [
        ("linear_regression", COUNTS, {"loss": "poison"}, "'poison', did you mean 'poisson'"),
        ("linear_regression", COUNTS, {"loss": "huber"}, "'huber'. Allowed: squared, poisson. .* your own model"),
        ("linear_regression", COUNTS, {"loss": "quantile", "quantile": 0.9}, "quantile loss needs a model of your own"),
        ("mlp", COUNTS, {"loss": "poisson", "output": "classes"}, "is for values"),
        ("linear_regression", COUNTS - 1, {"loss": "poisson"}, "labels of 0 or more, but found -1"),
    ],
)
def test_a_loss_that_cannot_be_used_is_refused(model: str, labels: Any, settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ps.RequestError, match=message):
        ps.train(model, X, labels, workers=0, **settings)


def test_counts_in_another_unit_have_the_same_slope() -> None:
    rng = np.random.default_rng(0)
    x = rng.normal(size=(3000, 1))
    y = rng.poisson(np.exp(x[:, 0]))
    found = [ps.train("linear_regression", x, y * unit, loss="poisson", workers=0).theta["w"] for unit in (1, 1e-6)]
    assert found[0] == pytest.approx(found[1], rel=1e-3)
