"""A built-in model that has learnt nothing, or has stopped too early, says so without any held-out data."""

from __future__ import annotations

import re
from typing import Any

import numpy as np
import pytest
from sklearn.datasets import load_breast_cancer, load_diabetes, load_wine
from sklearn.metrics import log_loss, mean_poisson_deviance

import paramserver as ps

#: Sorted shards have different means, so no shard knows the best constant.
NO_LEARNING: dict[str, Any] = {"learning_rate": 1e-9, "steps": 2, "contiguous_shards": True, "workers": 0}


def constant_in_warning(result: ps.Result) -> float:
    assert result.reason.endswith(", but the model is no better than a constant")
    [loss] = re.findall(r"no better than a constant.* gives ([\d.]+\d)", "\n".join(result.data.notes))
    return float(loss)


def test_a_classifier_is_compared_with_the_weighted_shares_of_its_classes() -> None:
    x, y = load_wine(return_X_y=True)
    weights = 1.0 + 4 * (y == 1)
    shares = np.bincount(y, weights) / weights.sum()
    expected = log_loss(y, np.tile(shares, (len(y), 1)), sample_weight=weights)
    result = ps.train("logistic_regression", (x, y, weights), **NO_LEARNING)
    assert constant_in_warning(result) == pytest.approx(expected, rel=1e-3)


@pytest.mark.parametrize("loss", ["squared", "poisson"])
def test_a_regression_is_compared_with_the_mean(loss: str) -> None:
    x, y = load_diabetes(return_X_y=True)
    order = np.argsort(y)
    expected = y.var() if loss == "squared" else mean_poisson_deviance(y, np.full(len(y), y.mean())) / 2
    result = ps.train("linear_regression", (x[order], y[order]), loss=loss, **NO_LEARNING)
    assert constant_in_warning(result) == pytest.approx(expected, rel=1e-3)


def test_a_model_that_equals_a_constant_is_reported() -> None:
    x, y = load_diabetes(return_X_y=True)
    result = ps.train("linear_regression", (x, y), alpha=1e9, workers=0)
    assert constant_in_warning(result) == pytest.approx(result.loss, rel=1e-3)


def test_the_warning_goes_when_a_longer_run_has_learnt(tmp_path: Any) -> None:
    settings: dict[str, Any] = {"warmup_steps": 500, "run": tmp_path / "run", "workers": 0}
    data = load_breast_cancer(return_X_y=True)
    assert constant_in_warning(ps.train("logistic_regression", data, steps=1, **settings))
    longer = ps.train("logistic_regression", data, steps=60, **settings)
    assert "constant" not in " ".join([longer.reason, *longer.data.notes])


@pytest.mark.parametrize(
    ("settings", "is_poor"),
    [({"epochs": 5, "learning_rate": 0.01}, True), ({"steps": 3, "learning_rate": 0.05}, True), ({"epochs": 5}, False)],
    ids=str,
)
def test_a_run_that_ends_too_early_says_so(settings: dict[str, Any], is_poor: bool) -> None:
    x, y = load_breast_cancer(return_X_y=True)
    result = ps.train("logistic_regression", (x, y), workers=0, **settings)
    # A constant has 0.66, and scikit-learn 0.05.
    assert (log_loss(y, result.predict_proba(x)) > 0.2) == is_poor
    assert any("still falling" in note for note in result.data.notes) == is_poor


def test_a_network_that_memorises_noise_is_not_told_to_train_longer() -> None:
    rng = np.random.default_rng(0)
    result = ps.train("mlp", (rng.normal(size=(200, 10)), rng.normal(size=200)), batch_size=0, steps=100, workers=0)
    assert result.loss < 0.6 * result.history[50].loss
    assert not result.data.notes


def test_learning_the_share_of_a_rare_class_does_not_hide_an_early_end() -> None:
    rng = np.random.default_rng(0)
    x = rng.normal(size=(3000, 2))
    y = x[:, 0] > 2.2
    result = ps.train("logistic_regression", (x, y), optimizer="sgd", batch_size=0, steps=120, shards=1, workers=0)
    # The classes can be separated, and a constant has 0.07.
    assert log_loss(y, result.predict_proba(x)) > 0.04
    assert any("still falling" in note for note in result.data.notes)
