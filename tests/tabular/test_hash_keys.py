"""`hash_keys` finds the rows that training has stored for ids."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import paramserver as ps


@pytest.mark.parametrize(
    ("column", "ids"),
    [
        (["a", "b"], np.array(["a", "b"])),
        ([7, 10**17 + 1], ["7", "100000000000000001"]),
        ([7.0, np.nan], [7, None]),
        (np.array([2**63 + 1, 5], np.uint64), [2**63 + 1, 5]),
        (pd.Categorical([3, 4]), pa.array([3, 4])),
    ],
)
def test_the_keys_are_those_of_training(column: Any, ids: Any) -> None:
    table = pd.DataFrame({"item": column, "y": [0, 1]}).iloc[[0, 1] * 20]
    theta = ps.train("sparse_logistic_regression", table, label="y", hash=["item"], workers=0).theta
    weights = dict(zip(theta["w.keys"].tolist(), theta["w.rows"][:, 0], strict=True))
    first, second = (weights[key] for key in ps.hash_keys("item", ids).tolist())
    assert first < 0 < second


@pytest.mark.parametrize(
    ("column", "ids", "message"),
    [
        (1, [7], "its name is expected"),
        ("item", "book", "a list or one column is expected"),
        ("item", 7, "a list or one column is expected"),
        ("item", np.float32([1e9]), r"holds floats above 2\*\*24"),
        ("item", [[1, "a"], [2]], "holds lists"),
    ],
)
def test_anything_but_exact_ids_of_a_named_column_is_refused(column: Any, ids: Any, message: str) -> None:
    with pytest.raises(ps.DataError, match=message):
        ps.hash_keys(column, ids)


def test_a_boolean_has_the_same_key_in_every_format() -> None:
    typed, *written = (ps.hash_keys("flag", ids) for ids in ([True, False], ["True", "False"], ["TRUE", "FALSE"]))
    np.testing.assert_array_equal(written, [typed, typed])
    assert len({*typed, *ps.hash_keys("flag", ["Truer", "truer"])}) == 4
