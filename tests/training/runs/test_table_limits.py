"""Size and age limits of embedding tables, set through `train`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from scipy import sparse

import paramserver as ps


def test_frequent_features_survive_an_update_that_overfills_the_table() -> None:
    rng, rows, frequent, features = np.random.default_rng(0), 2000, 20, 5000
    columns = np.c_[rng.integers(0, frequent, rows), rng.integers(frequent, features, rows)]
    x = sparse.csr_matrix((np.ones(columns.size), columns.ravel(), np.arange(rows + 1) * 2), (rows, features))
    result = ps.train("sparse_logistic_regression", (x, columns[:, 0] % 2), workers=0, table_max_rows=100)
    assert set(range(frequent)) <= set(result.theta["w.keys"].tolist())
    assert result.data is not None
    assert any("table_max_rows = 100 removed" in note for note in result.data.notes)


def one_hot(keys: Any) -> tuple[Any, Any]:
    """Return one row for each key, whose label is the key's parity."""
    keys = np.asarray(keys)
    return sparse.csr_matrix((np.ones(keys.size), keys, np.arange(keys.size + 1)), (keys.size, 1000)), keys % 2


@pytest.mark.exhaustive
@pytest.mark.parametrize("how", [{"workers": 0}, {"workers": 1, "servers": 2}], ids=["one server", "two servers"])
def test_the_ages_of_rows_continue_from_a_saved_model(how: dict[str, Any], tmp_path: Path) -> None:
    settings: dict[str, Any] = {"optimizer": "sgd", "learning_rate": 0.1, "batch_size": 0, "shards": 1} | how
    settings["table_max_age"] = 8
    start: dict[str, Any] = {}
    # No day is long enough for a row to expire. The rows of the first day are 5 updates old, and later 10.
    for day, kept in enumerate([range(10), range(20), range(10, 30)]):
        data = one_hot(range(10 * day, 10 * day + 10))
        result = ps.train("sparse_logistic_regression", data, steps=5, **settings, **start)
        assert result.theta["w.keys"].tolist() == [*kept]
        result.save(tmp_path / f"{day}")
        start = {"start": str(tmp_path / f"{day}")}


@pytest.mark.parametrize("has_validation", [False, True])
def test_a_full_table_of_an_earlier_model_loses_its_stale_rows_first(has_validation: bool) -> None:
    settings: dict[str, Any] = {"optimizer": "sgd", "batch_size": 0, "shards": 1, "workers": 0, "table_max_rows": 80}
    model, stale, recent = "sparse_logistic_regression", one_hot(range(40)), one_hot(range(40, 80))
    # The stale rows have the larger weights, so only their age can get them evicted.
    first = ps.train(model, stale, steps=5, learning_rate=10.0, **settings)
    validation = recent if has_validation else None
    second = ps.train(model, recent, steps=5, learning_rate=0.1, start=first, validation=validation, **settings)
    third = ps.train(model, one_hot(range(80, 110)), steps=1, learning_rate=0.1, start=second, **settings)
    assert third.theta["w.keys"].tolist() == [*range(40, 110)]
    assert (third.predict(recent[0]) == recent[1]).all()
