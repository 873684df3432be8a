"""Scores of weighted examples match scikit-learn with `sample_weight`."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from sklearn import metrics

from paramserver.models.batches import Batch, RowWeights
from paramserver.models.model import metrics as scores_of

ROWS = 60
RANDOM = np.random.default_rng(0)


def weighted(y: NDArray[Any], weights: NDArray[Any] | None, classes: int = 0) -> Batch:
    return Batch(np.zeros((ROWS, 1)), y, classes, row_weights=None if weights is None else RowWeights(weights))


@pytest.fixture(params=["equal", "weighted"])
def weights(request: pytest.FixtureRequest) -> NDArray[Any] | None:
    return None if request.param == "equal" else RANDOM.exponential(size=ROWS)


@pytest.mark.parametrize("classes", [2, 3])
def test_classification_scores_match_scikit_learn(classes: int, weights: NDArray[Any] | None) -> None:
    # Rounded, so that some examples have equal probabilities.
    probabilities = RANDOM.dirichlet(np.ones(classes), ROWS).round(1) + 0.01
    probabilities /= probabilities.sum(axis=1, keepdims=True)
    y, predicted = RANDOM.integers(0, classes, ROWS), probabilities.argmax(axis=1)
    batch = weighted(y.astype(float), weights, classes)
    expected = {
        "accuracy": metrics.accuracy_score(y, predicted, sample_weight=weights),
        "balanced_accuracy": metrics.balanced_accuracy_score(y, predicted, sample_weight=weights),
        "log_loss": metrics.log_loss(y, probabilities, sample_weight=weights),
    }
    if classes == 2:
        expected["auc"] = metrics.roc_auc_score(y, probabilities[:, 1], sample_weight=weights)
    model: Any = SimpleNamespace(predict=lambda _p, _b: predicted, predict_proba=lambda _p, _b: probabilities)
    assert scores_of(model, {}, batch) == pytest.approx(expected, rel=1e-12)


@pytest.mark.parametrize("shape", [(ROWS,), (ROWS, 2)])
def test_regression_scores_match_scikit_learn(shape: tuple[int, ...], weights: NDArray[Any] | None) -> None:
    y, predicted = RANDOM.normal(5, 2, shape), RANDOM.normal(5, 1, shape)
    expected = {
        "rmse": metrics.mean_squared_error(y, predicted, sample_weight=weights) ** 0.5,
        "r2": metrics.r2_score(y, predicted, sample_weight=weights, multioutput="variance_weighted"),
    }
    model: Any = SimpleNamespace(predict=lambda _p, _b: predicted)
    assert scores_of(model, {}, weighted(y, weights)) == pytest.approx(expected, rel=1e-12)


def test_equal_labels_have_no_r2(weights: NDArray[Any] | None) -> None:
    batch = weighted(np.full(ROWS, 0.1), weights)
    model: Any = SimpleNamespace(predict=lambda _p, _b: np.full(ROWS, 0.6))
    assert scores_of(model, {}, batch) == pytest.approx({"rmse": 0.5})
