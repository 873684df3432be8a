"""Unusual input works, or the message names its real cause."""

import numpy as np
import pandas as pd
import pytest

import paramserver as ps

RNG = np.random.default_rng(0)
X = RNG.normal(size=(120, 2))


def test_filling_empty_cells_leaves_out_only_the_rows_without_a_label():
    table = pd.DataFrame({"a": X[:, 0], "b": X[:, 1], "wage": X.sum(axis=1)})
    table.loc[::2, "b"] = np.nan
    table.loc[[1, 60, 119], "wage"] = np.nan
    with pytest.raises(ps.DataError, match=r'is empty \(NaN\).*missing="mean"'):
        ps.train("linear_regression", table, label="wage", workers=0)
    result = ps.train("linear_regression", table, label="wage", missing="mean", shards=4, test=table, workers=0)
    assert result.data.rows == 117
    assert "rows without a label are left out (3 in all)" in result.data.notes
    expected = ps.train("linear_regression", table.dropna(subset="wage"), label="wage", missing="mean", workers=0)
    np.testing.assert_allclose(result.predict(table), expected.predict(table), atol=1e-2)


@pytest.mark.parametrize(
    ("dtype", "options", "is_noted"),
    [(int, {"output": "value"}, False), (float, {"output": "value"}, False), (float, {}, True)],
)
def test_few_distinct_labels_get_a_note_only_if_their_type_made_the_task_a_regression(dtype, options, is_noted):
    result = ps.train("mlp", (X, (np.arange(120) % 5).astype(dtype)), steps=1, workers=0, **options)
    assert any("different values" in note for note in result.data.notes) == is_noted


def test_a_pandas_period_is_read_as_its_start_date():
    starts = pd.Series(pd.date_range("2020-01-01", periods=120, freq="MS"))
    dates = pd.DataFrame({"month": starts, "y": X[:, 0]})
    periods = dates.assign(month=starts.dt.to_period("M"))
    hashes = {ps.train("linear_regression", table, label="y", workers=0).theta_sha256 for table in (dates, periods)}
    assert len(hashes) == 1


def test_a_prediction_for_no_rows_says_that_there_are_none():
    table = pd.DataFrame({"a": X[:, 0], "city": ["Graz", "Oslo"] * 60, "y": X[:, 1]})
    result = ps.train("linear_regression", table, label="y", workers=0)
    for empty in (table[:0], pd.DataFrame(), X[:0], []):
        with pytest.raises(ps.DataError, match="there are no rows"):
            result.predict(empty)


@pytest.mark.parametrize("model", ["softmax_regression", "mlp", "linear_regression"])
def test_a_model_without_embedding_tables_says_that_it_cannot_use_hash(model):
    table = pd.DataFrame({"city": ["Graz", "Oslo", "Ulm"] * 9, "y": [0, 1, 2] * 9})
    with pytest.raises(ps.ModelError, match=r"remove (data\.)?hash"):
        ps.train(model, table, label="y", hash=["city"], workers=0)


def test_a_loss_may_be_any_array_that_numpy_can_convert():
    class Loss:
        def __array__(self, dtype=None, copy=None):
            return np.array(0.25, dtype, copy=copy)

    class Constant:
        def init(self, _rng, _batch):
            return {"w": np.zeros(1)}

        def loss_and_grad(self, params, _batch):
            return Loss(), {"w": np.zeros_like(params["w"])}

    assert ps.train(Constant(), (X, X[:, 0]), steps=1, workers=0).history[-1].loss == 0.25
