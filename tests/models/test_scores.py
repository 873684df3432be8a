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
from paramserver.models.score_total import ScoreTotal
from paramserver.models.scores import Scores, probabilistic, with_denominator
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.statistics.score_sums import auc_error, combined_scores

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
        "d2": metrics.d2_log_loss_score(y, probabilities, sample_weight=weights),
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


def sums_of(loss: float, scores: Scores, batch: Batch) -> pb.ScoreSums:
    total = ScoreTotal()
    total.add(loss, scores, batch)
    return total.sums()


def combined(model: Any, batch: Batch, cuts: tuple[int, ...]) -> dict[str, float]:
    """Score ranges of the rows as sites do, with weights whose mean is 1 at each, and combine their sums."""
    sites = []
    for rows in np.split(np.arange(ROWS), cuts):
        given = None if batch.weights is None else batch.weights[rows]
        weights = None if given is None else RowWeights(given / given.mean(), given.mean())
        part = Batch(rows, batch.y[rows], batch.classes, row_weights=weights)
        sites.append(pb.ScoreSums.FromString(sums_of(0.0, scores_of(model, {}, part), part).SerializeToString()))
    return combined_scores(sites)[1]


def test_the_sums_of_sites_with_one_class_each_give_the_scores_of_all_rows(weights: NDArray[Any] | None) -> None:
    y = np.repeat([0, 1], [25, ROWS - 25])
    ones = 1 / (1 + np.exp(-(y + np.random.default_rng(1).normal(size=ROWS)) * 8))
    model = SimpleNamespace(
        predict=lambda _, batch: (ones[batch.x] > 0.5).astype(int),
        predict_proba=lambda _, batch: np.c_[1 - ones[batch.x], ones[batch.x]],
    )
    assert combined(model, weighted(y.astype(float), weights, 2), (3, 25)) == pytest.approx(
        {
            "accuracy": metrics.accuracy_score(y, ones > 0.5, sample_weight=weights),
            "balanced_accuracy": metrics.balanced_accuracy_score(y, ones > 0.5, sample_weight=weights),
            "log_loss": metrics.log_loss(y, ones, sample_weight=weights),
            "d2": metrics.d2_log_loss_score(y, ones, sample_weight=weights),
            "auc": metrics.roc_auc_score(y, ones, sample_weight=weights),
        }
    )


def test_the_sums_of_sites_give_r2_for_labels_far_from_zero_or_equal_at_a_site(weights: NDArray[Any] | None) -> None:
    rng = np.random.default_rng(1)
    y = 1e9 + np.r_[np.zeros(10), rng.normal(3, 1, ROWS - 10)]
    predicted = y + rng.normal(size=ROWS)
    model = SimpleNamespace(predict=lambda _, batch: predicted[batch.x])
    assert combined(model, weighted(y, weights), (10, 50)) == pytest.approx(
        {
            "rmse": metrics.root_mean_squared_error(y, predicted, sample_weight=weights),
            "r2": metrics.r2_score(y, predicted, sample_weight=weights),
        }
    )
    assert "r2" not in combined(model, weighted(np.full(ROWS, 0.1), weights), (10, 50))


@pytest.mark.parametrize(("spread", "is_exact"), [(1.0, True), (1e-4, False)])
def test_a_site_knows_how_far_the_auc_of_its_histograms_is_off(spread: float, is_exact: bool) -> None:
    y = np.arange(ROWS) % 2
    ones = 1 / (1 + np.exp(5 - spread * (2 * y + np.random.default_rng(1).normal(size=ROWS))))
    batch = weighted(y.astype(float), None, 2)
    sums = sums_of(0.0, probabilistic(np.c_[1 - ones, ones], batch), batch)
    assert sums.auc_error == pytest.approx(abs(combined_scores([sums])[1]["auc"] - metrics.roc_auc_score(y, ones)))
    assert (sums.auc_error < 0.005) == is_exact


@pytest.mark.parametrize(("spread", "is_exact"), [(1.0, True), (1e-4, False)])
def test_the_error_of_the_auc_is_bounded_if_each_part_has_one_class(spread: float, is_exact: bool) -> None:
    y = np.repeat([0.0, 1.0], ROWS)
    ones = 1 / (1 + np.exp(5 - spread * (2 * y + np.random.default_rng(1).normal(size=len(y)))))
    parts = []
    for rows in (y == 0, y == 1):
        batch = weighted(y[rows], None, 2)
        parts.append(sums_of(0.0, probabilistic(np.c_[1 - ones, ones][rows], batch), batch))
    assert abs(combined_scores(parts)[1]["auc"] - metrics.roc_auc_score(y, ones)) <= auc_error(parts) + 1e-12
    assert (auc_error(parts) < 0.005) == is_exact


def test_a_site_without_targets_adds_nothing_to_the_loss() -> None:
    batch = weighted(np.zeros(ROWS), None)
    sites = [sums_of(loss, with_denominator(count), batch) for count, loss in ((0, np.nan), (10, 1.0), (30, 3.0))]
    assert combined_scores(sites)[0] == 2.5
