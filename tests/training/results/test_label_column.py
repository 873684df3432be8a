"""Predictions have the shape of the labels, so that `y - predicted` and `y == predicted` compare row by row."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from sklearn.exceptions import DataConversionWarning
from sklearn.linear_model import LinearRegression

import paramserver as ps

RNG = np.random.default_rng(0)
X = RNG.random((100, 1))
Y = 2 * X + 1 + 0.1 * RNG.normal(size=(100, 1))


@pytest.mark.parametrize(
    ("model", "column"),
    [
        ("linear_regression", Y),
        ("linear_regression", Y.tolist()),
        ("linear_regression", pd.DataFrame(Y, columns=["price"])),
        ("mlp", Y),
        ("logistic_regression", Y > 2),
        ("logistic_regression", np.where(Y > 2, "high", "low")),
    ],
)
def test_a_column_of_labels_gives_the_same_predictions_as_a_column(model: str, column: Any) -> None:
    flat = ps.train(model, (X, np.ravel(column)), steps=5, workers=0).predict(X)
    assert flat.shape == (100,)
    np.testing.assert_array_equal(
        ps.train(model, (X, column), steps=5, workers=0).predict(X), flat[:, None], strict=True
    )


@pytest.mark.long
def test_the_shape_survives_worker_processes_saving_and_continuing(tmp_path: Path) -> None:
    results = [
        ps.train("linear_regression", (X, Y), steps=steps, workers=1, run=tmp_path / "run") for steps in (2, 4, 4)
    ]
    results[0].save(tmp_path / "saved")
    simulated = ps.simulate("linear_regression", (X, Y), workers=2, steps=2)
    for model in (*results, ps.load(tmp_path / "saved"), ps.load(tmp_path / "run"), simulated):
        assert model.predict(X).shape == (100, 1)


def test_the_regressor_predicts_a_column_like_that_of_scikit_learn() -> None:
    with pytest.warns(DataConversionWarning):
        regressor = ps.Regressor(alpha=0, workers=0).fit(X, Y)
    np.testing.assert_allclose(regressor.predict(X), LinearRegression().fit(X, Y).predict(X), rtol=1e-5, strict=True)


def test_items_are_recommended_after_ratings_that_were_a_column() -> None:
    pairs = pd.DataFrame({name: RNG.integers(0, 10, 100) for name in ("user", "film")})
    flat, column = (ps.train("matrix_factorization", (pairs, y), epochs=1, workers=0) for y in (Y[:, 0], Y))
    assert column.predict(pairs).shape == (100, 1)
    assert column.recommend(0).tolist() == flat.recommend(0).tolist()
