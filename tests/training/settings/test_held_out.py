"""`test=0.2` and `validation=0.2` hold out rows."""

from __future__ import annotations

from itertools import chain
from typing import Any

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from scipy.sparse import csr_array

import paramserver as ps
from paramserver.training.settings.held_out import hold_out

NUMBERS = np.arange(100)
COLUMNS = {"a": NUMBERS, "b": NUMBERS % 2}


def first(data: Any) -> list[float]:
    """Return the first column of features or of a table."""
    x = data[0] if isinstance(data, tuple) else data
    if hasattr(x, "toarray"):
        return list(x.toarray()[:, 0])
    if isinstance(x, list):
        return [row["a"] for row in x]
    return list(np.asarray(x["a"] if hasattr(x, "columns") or isinstance(x, dict) else x[:, 0]))


@pytest.mark.parametrize(
    "data",
    [
        (np.column_stack([NUMBERS, NUMBERS]), NUMBERS % 2),
        (np.column_stack([NUMBERS, NUMBERS]), [*NUMBERS], pd.Series(NUMBERS, index=NUMBERS + 7)),
        (csr_array(np.column_stack([NUMBERS, NUMBERS])), NUMBERS, None),
        pd.DataFrame(COLUMNS, index=NUMBERS + 7),
        pl.DataFrame(COLUMNS),
        pl.DataFrame(COLUMNS).lazy(),
        pa.table(COLUMNS),
        COLUMNS,
        [{"a": number, "b": 0} for number in NUMBERS],
    ],
    ids=lambda data: type(data).__name__,
)
def test_each_row_is_in_exactly_one_split_for_every_data_type(data: Any) -> None:
    left, others = hold_out(data, {"test": 0.2, "validation": 0.1}, seed=3)
    parts = [first(part) for part in (left, others["test"], others["validation"])]
    assert [*map(len, parts)] == [70, 20, 10]
    assert sorted(chain(*parts)) == [*range(100)]
    assert all(part == sorted(part) for part in parts)
    # The type and the other columns do not change the choice.
    assert parts[1] == first(hold_out((NUMBERS[:, None], NUMBERS), {"test": 0.2}, seed=3)[1]["test"])


def test_labels_and_weights_stay_with_their_rows() -> None:
    left, others = hold_out((NUMBERS[:, None], NUMBERS * 2, pd.Series(NUMBERS * 3)), {"test": 0.5}, seed=0)
    for x, y, weights in (left, others["test"]):
        np.testing.assert_array_equal(y, x[:, 0] * 2)
        np.testing.assert_array_equal(weights, x[:, 0] * 3)


def test_the_split_is_the_same_in_process_and_with_workers() -> None:
    x = np.random.default_rng(0).normal(size=(200, 3))
    given: dict[str, Any] = {"test": 0.2, "validation": 0.25, "epochs": 3, "seed": 5}
    here, there = (ps.train("mlp", (x, x @ [1.0, 2.0, 3.0]), workers=count, **given) for count in (0, 1))
    assert here.data is not None
    assert here.data.rows == 110
    assert (there.theta_sha256, there.metrics) == (here.theta_sha256, here.metrics)
    assert here.best is not None
    by_hand, others = hold_out((x, x @ [1.0, 2.0, 3.0]), {"test": 0.2, "validation": 0.25}, seed=5)
    assert ps.train("mlp", by_hand, workers=0, **given | others).metrics == here.metrics
    assert ps.train("mlp", (x, x @ [1.0, 2.0, 3.0]), workers=0, **given | {"seed": 6}).metrics != here.metrics


@pytest.mark.parametrize(
    ("data", "given", "message"),
    [
        ((NUMBERS[:, None], NUMBERS), {"test": 20}, r"test is 20; a share of the rows between 0 and 1"),
        ((NUMBERS[:, None], NUMBERS), {"test": 0.5, "validation": 0.5}, r"cannot divide 100 rows"),
        ((NUMBERS[:, None], NUMBERS[1:]), {"test": 0.5}, r"different numbers of rows: 100, 99"),
    ],
)
def test_data_that_cannot_be_split_is_explained(data: Any, given: Any, message: str) -> None:
    with pytest.raises(ps.DataError, match=message):
        ps.train("linear_regression", data, **given)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"test": 0.2}, r"test = 0.2 holds out rows of data in memory or at sites, .*pandas.read_csv"),
        ({"sites": True}, "the number of sites to wait for is expected, such as sites = 2"),
        ({"sites": 3, "shards": 4}, "shards = 4 is not a multiple of sites = 3.*use shards=6"),
        ({"sites": 2, "test": 0.5, "validation": 0.5}, "leave no rows for training"),
        ({"sites": 2, "test": 0.2, "privacy": {"noise": 1.0}}, "test rows from the training data cannot be combined"),
    ],
)
def test_shares_and_sites_that_do_not_fit_the_job_are_explained(given: Any, message: str) -> None:
    with pytest.raises(ps.JobError, match=message):
        ps.train("linear_regression", "builtin:linear", **given)


def test_the_split_is_stratified_and_training_keeps_every_class() -> None:
    classes = np.repeat([0, 1, 2], [79, 20, 1])
    for seed in range(20):
        left, parts = hold_out(classes, {"test": 0.1, "validation": 0.2}, seed, classes)
        assert [np.bincount(part).tolist() for part in (*parts.values(), left)] == [[8, 2], [16, 4], [55, 14, 1]]
    with pytest.raises(ps.DataError, match="cannot divide 100 rows"):
        hold_out(NUMBERS, {"test": 0.1}, 0, NUMBERS)
