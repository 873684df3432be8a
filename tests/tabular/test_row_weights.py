"""Row weights apply to everything that is computed from rows."""

from __future__ import annotations

import logging
from typing import Any

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import accuracy_score, r2_score

import paramserver as ps


def table() -> pd.DataFrame:
    """Return rows with a class `y`, a value `z` and a weight `w`. Where the weight is 0, `y` and `z` are wrong."""
    random = np.random.default_rng(0)
    found = pd.DataFrame(random.normal(size=(600, 2)), columns=["a", "b"])
    weights = np.where(np.arange(600) % 2, random.integers(1, 4, 600), 0.0)
    right = found.b > 0
    return found.assign(w=weights, y=np.where(weights > 0, right, ~right) * 1, z=np.where(weights > 0, found.b, 1e3))


@pytest.mark.exhaustive
@pytest.mark.parametrize("workers", [0, 1])
def test_a_row_of_weight_0_counts_like_an_absent_one_in_every_score(workers: int) -> None:
    data = table()
    settings: dict[str, Any] = {"label": "y", "weight": "w", "ignore": ["z"], "epochs": 10, "workers": workers}
    whole, kept = (
        ps.train("logistic_regression", data, test=scored, validation=scored, **settings)
        for scored in (data, data[data.w > 0])
    )
    assert whole.metrics["test_accuracy"] > 0.95
    assert whole.metrics == kept.metrics
    assert [each.scores for each in whole.validations] == [each.scores for each in kept.validations]
    assert whole.best is not None
    assert whole.best.scores["accuracy"] == whole.metrics["test_accuracy"]


def test_validation_weights_decide_which_parameters_are_best() -> None:
    """The heavy validation rows agree with the training rows, and the many light ones contradict them."""
    x = np.random.default_rng(0).normal(size=(400, 1))
    y, weights = np.where(np.arange(400) < 100, 1, -1) * x[:, 0], np.where(np.arange(400) < 100, 100.0, 1.0)
    settings: dict[str, Any] = {"epochs": 10, "batch_size": 256, "learning_rate": 0.05, "workers": 0}
    best = [
        ps.train("linear_regression", (x, x[:, 0]), validation=validation, **settings).best
        for validation in ((x, y), (x, y, weights))
    ]
    assert [found.epoch for found in best if found] == [1, 10]


def test_a_trained_model_scores_weighted_rows_as_scikit_learn_does() -> None:
    data = table()
    result = ps.train("linear_regression", data, label="z", weight="w", ignore=["y"], epochs=5, workers=0)
    found, predicted = result.model.evaluate(data), result.predict(data)
    assert found["r2"] == pytest.approx(r2_score(data.z, predicted, sample_weight=data.w), rel=1e-4)
    x, weights = data[["a", "b"]].to_numpy(), data.w.to_numpy()
    result = ps.train("logistic_regression", (x, data.y, weights), epochs=5, workers=0)
    expected = accuracy_score(data.y, result.predict(x), sample_weight=weights)
    assert result.model.evaluate((x, data.y, weights))["accuracy"] == pytest.approx(expected)


def test_rows_without_the_weight_column_count_equally_with_one_warning(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paramserver.wire.logs._logged", set())
    data = table()
    result = ps.train("logistic_regression", data, label="y", weight="w", ignore=["z"], workers=0)
    bare = data.drop(columns="w")
    with caplog.at_level(logging.WARNING):
        scores = [result.model.evaluate(bare) for _ in range(2)]
    assert scores[0]["accuracy"] == accuracy_score(data.y, result.predict(data))
    assert caplog.messages == ["the data: there is no column 'w' with weights, so all rows count alike"]


@pytest.mark.long
def test_zero_weights_are_allowed_in_the_first_batch_but_not_in_all_rows() -> None:
    x = np.random.default_rng(0).normal(size=(400, 2))
    y, weights = x[:, 0] + 0.5, np.where(np.arange(400) < 200, 0.0, 1.0)
    settings: dict[str, Any] = {"workers": 0, "batch_size": 0, "epochs": 200}
    result = ps.train("mlp", (x, y, weights), test=(x, y, weights), **settings)
    assert result.metrics["test_r2"] > 0.9
    with pytest.raises(ps.DataError, match="the weights of all rows are 0"):
        ps.train("mlp", (x, y, 0 * weights), **settings)
    with pytest.raises(ps.DataError, match="test: the weights of all rows are 0, so there is nothing to score"):
        ps.train("mlp", (x, y), test=(x, y, 0 * weights), **settings)
