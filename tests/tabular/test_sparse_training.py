"""Sparse models with the default settings of `train`, on realistic data."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from scipy.sparse import csr_array

import paramserver as ps

LINEAR = "sparse_logistic_regression"
RNG = np.random.default_rng(0)
X = csr_array(RNG.standard_normal((600, 30)) * (RNG.random((600, 30)) < 0.2))
Y = (X.sum(axis=1) > 0).astype(int)
VISITS = pd.DataFrame({"city": RNG.choice(["Graz", "Oslo"], 200), "age": RNG.integers(20, 60, 200)})
VISITS["buys"] = np.where(VISITS["city"] == "Oslo", "yes", "no")
RATINGS = VISITS[["city", "buys", "age"]]


@pytest.mark.parametrize(
    "settings", [{}, {"batch_size": 1000}, {"batch_size": 90, "local_steps": 3}, {"shards": 32, "batch_size": 32}]
)
def test_an_epoch_is_one_pass_even_over_a_small_data_set(settings: dict[str, Any]) -> None:
    result = ps.train(LINEAR, (X, Y), epochs=3, workers=0, **settings)
    assert result.history[-1].samples == 3 * len(Y)
    assert result.history[-1].epoch == 3


def test_an_extended_run_has_the_bits_of_a_longer_one(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"batch_size": 90, "local_steps": 3, "workers": 0}
    ps.train(LINEAR, (X, Y), epochs=1, run=tmp_path, **settings)
    extended = ps.train(LINEAR, (X, Y), epochs=2, run=tmp_path, **settings)
    assert extended.theta_sha256 == ps.train(LINEAR, (X, Y), epochs=2, **settings).theta_sha256


def test_new_rows_of_hashed_columns_are_predicted() -> None:
    result = ps.train(LINEAR, VISITS, label="buys", hash=["city"], ignore=["age"], workers=0)
    assert (result.predict(VISITS) == VISITS["buys"]).all()
    assert (result.predict(VISITS[["age", "city"]]) == VISITS["buys"]).all()


def test_a_prediction_from_an_empty_cell_is_refused() -> None:
    result = ps.train(LINEAR, VISITS, label="buys", hash=["city"], workers=0)
    with pytest.raises(ps.DataError, match=r"row 5, counted from 0: feature 'age' is empty.* leave the row out"):
        result.predict(VISITS.assign(age=VISITS["age"].where(VISITS.index != 5)))


def test_a_factorization_machine_can_be_validated() -> None:
    result = ps.train("factorization_machine", (X, Y), validation=(X, Y), workers=0)
    assert result.validations[-1].loss < 0.5


def test_column_numbers_may_be_as_large_as_ids() -> None:
    wide = csr_array((X.data, X.indices.astype(np.int64) + 2**60, X.indptr), shape=(600, 2**60 + 30))
    expected, result = (ps.train(LINEAR, (x, Y), workers=0) for x in (X, wide))
    assert (result.theta["w.keys"] - 2**60 == expected.theta["w.keys"]).all()
    assert (result.theta["w.rows"] == expected.theta["w.rows"]).all()


def test_sparse_rows_with_a_missing_value_can_be_dropped() -> None:
    gap = X.copy()
    gap.data[gap.indptr[7]] = np.nan
    others = np.arange(600) != 7
    expected = ps.train(LINEAR, (X[others], Y[others]), shards=1, workers=0)
    assert ps.train(LINEAR, (gap, Y), missing="drop", shards=1, workers=0).theta_sha256 == expected.theta_sha256


@pytest.mark.parametrize(
    ("model", "data", "settings", "message"),
    [
        ("matrix_factorization", RATINGS, {"label": "age", "learning_rate": 1e300}, r"local_learning_rate=1e\+300"),
        (LINEAR, (X, Y), {"learning_rate": -1}, r"learning_rate' is -1"),
        (LINEAR, (X, Y), {"batch_size": "32"}, r"batch_size' is '32'"),
        (LINEAR, (X, Y), {"shards": -1}, r"shards' is -1"),
        (LINEAR, (X.toarray(), Y), {}, r"a scipy.sparse matrix"),
        (LINEAR, VISITS.assign(age=[None, 30] * 100), {"label": "buys", "hash": ["city"]}, r'Set missing="mean"'),
        (LINEAR, (X, Y), {"push": "int8"}, r"wire.push = 'int8' would damage the intercept .* leave out push"),
        (
            "matrix_factorization",
            VISITS[["city", "age"]].assign(stars=5),
            {"label": "stars", "hash": ["city"]},
            r"name both columns, as in hash",
        ),
    ],
)
def test_an_error_names_the_remedy(model: str, data: Any, settings: Any, message: str) -> None:
    with pytest.raises(ps.ParamserverError, match=message):
        ps.train(model, data, workers=0, **settings)
