import numpy as np
import pandas as pd
import pytest
from scipy.sparse import csr_array

from paramserver.models.loading.access import Access
from paramserver.tabular.readers.formats import open_source
from paramserver.tabular.source import Source
from paramserver.wire.errors import DataError


@pytest.mark.parametrize("order", ["C", "F"])
@pytest.mark.parametrize("block", [1, 100, 1 << 24])
def test_the_first_value_that_is_not_finite_is_named(monkeypatch, order, block):
    monkeypatch.setattr("paramserver.tabular.selection.BLOCK_VALUES", block)
    x, y = np.zeros((30, 4), order=order), np.zeros(30)
    Source("data", x, y).read(0, 30)
    x[17, 2] = np.nan
    x[20, 0] = np.inf
    for features in (x, csr_array(x)):
        with pytest.raises(
            DataError, match=r"data: row 17, counted from 0: feature 'c' is empty \(NaN\)\. Set missing"
        ):
            Source("data", features, y, ["a", "b", "c", "d"]).read(5, 30)
    y[3] = -np.inf
    with pytest.raises(DataError, match="row 3, counted from 0: the label is infinite"):
        Source("data", x, y).read(0, 30)


CUSTOM_SOURCES = """
import numpy as np
X, Y = np.load("PATH/x.npy"), np.load("PATH/y.npy")
def whole(): return X, Y
"""


@pytest.mark.parametrize("wrong", ["x", "y"])
@pytest.mark.parametrize("source", ["table.npy", "x.npy", "data.npz", "own.py:whole", "a.parquet", "a.csv"])
def test_every_source_refuses_missing_values_when_the_row_is_read(tmp_path, source, wrong):
    x, y = np.ones((9, 3)), np.ones(9)
    (x if wrong == "x" else y)[6] = np.nan
    np.save(tmp_path / "x.npy", x)
    np.save(tmp_path / "y.npy", y)
    np.save(tmp_path / "table.npy", np.column_stack([x, y]))
    np.savez(tmp_path / "data.npz", x=x, y=y)
    table = pd.DataFrame(x, columns=["a", "b", "c"]).assign(y=y)
    table.to_parquet(tmp_path / "a.parquet")
    table.to_csv(tmp_path / "a.csv", index=False)
    (tmp_path / "own.py").write_text(CUSTOM_SOURCES.replace("PATH", str(tmp_path)))
    label = "y.npy" if source == "x.npy" else ""
    opened = open_source(source, label, Access.unrestricted(tmp_path))
    assert opened.read(0, 6)[0].shape == (6, 3)
    place = r"a\.csv:8: .* is empty" if source == "a.csv" else r"row 6, counted from 0: .* is empty"
    with pytest.raises(DataError, match=place):
        opened.read(4, 9)


def test_missing_values_can_be_allowed_but_infinity_cannot(tmp_path):
    for value, allowed in ((np.nan, True), (np.inf, False)):
        x, y = np.array([[1.0, value]]), np.zeros(1)
        np.save(tmp_path / "x.npy", x)
        np.save(tmp_path / "y.npy", y)
        source = open_source("x.npy", "y.npy", Access.unrestricted(tmp_path), allow_missing=True)
        if allowed:
            assert np.isnan(source.read(0, 1)[0][0, 1])
        else:
            with pytest.raises(DataError, match="row 0, counted from 0: feature 1 is infinite"):
                source.read(0, 1)
