"""No id is rounded without a word."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
import pytest

import paramserver as ps


class Mean:
    def init(self, _rng: Any, _batch: ps.Batch) -> dict[str, Any]:
        return {"mean": np.zeros(1)}

    def loss_and_grad(self, params: dict[str, Any], _batch: ps.Batch) -> tuple[float, dict[str, Any]]:
        return 0.0, {"mean": params["mean"]}

    def predict(self, _params: dict[str, Any], batch: ps.Batch) -> Any:
        return np.zeros(batch.n)


def train(items: Any, **settings: Any) -> ps.Result:
    table = pd.DataFrame({"x": 0.5, "item": items, "y": 0.5})
    return ps.train(Mean(), table, label="y", steps=1, shards=1, workers=0, **settings)


def is_noted(result: ps.Result) -> bool:
    return any("'item' has whole numbers above" in note and "`hash`" in note for note in result.data.notes)


@pytest.mark.parametrize(
    ("items", "settings", "is_rounded"),
    [
        (10**9 + np.arange(50), {}, True),
        (np.append(np.zeros(300_000), 2**24 + 1), {}, True),
        (2**60 + np.arange(50), {"dtype": "float64"}, True),
        (10**9 + np.arange(50), {"dtype": "float64"}, False),
        (10**9 + np.arange(50), {"hash": ["item"]}, False),
        (10**9 + np.arange(50), {"standardize": True}, True),
        (10**9 + np.arange(50) / 3, {}, False),
        (2**24 - np.arange(50), {}, False),
    ],
)
def test_a_note_names_the_column_and_hash(items: Any, settings: dict[str, Any], is_rounded: bool) -> None:
    assert is_noted(train(items, **settings)) == is_rounded


def test_new_rows_with_larger_ids_get_the_warning(caplog: pytest.LogCaptureFixture) -> None:
    train(np.arange(50)).predict({"x": [2**24 + 1], "item": [1]})
    assert "feature 'x' has whole numbers above 16,777,216" in caplog.text
