"""Data in memory. tests/training/test_data_containers.py trains on the same data in every container."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from scipy.sparse import coo_array

from paramserver.models.loading.access import Access
from paramserver.tabular.readers.formats import open_source
from paramserver.tabular.readers.memory import PLAIN_TYPES, arrow_array, open_table, write_table
from paramserver.wire.errors import DataError
from tests.support.cells import cells

COLUMNS = {
    "size": [1.5, None, 3.0, 4.0],
    "town": ["Graz", "Porto", None, "Graz"],
    "new": [True, False, True, True],
    "built": [datetime(1970, 1, 2), datetime(1970, 1, 3), datetime(1970, 1, 4), datetime(1970, 1, 1, 12)],
    "rooms": [3, 4, 5, 9],
    "sold": ["yes", "no", "no", "yes"],
}
FRAME = pd.DataFrame(COLUMNS, index=[7, 3, 5, 1])
Open = Callable[..., Any]


def opened(data: Any) -> Callable[[Path], Open]:
    return lambda _: lambda **keys: open_table("table", data, **keys)


def in_file(kind: str) -> Callable[[Path], Open]:
    def opener(folder: Path) -> Open:
        getattr(FRAME, f"to_{kind}")(folder / f"table.{kind}")
        return lambda **keys: open_source(f"table.{kind}", access=Access.unrestricted(folder), **keys)

    return opener


def written(folder: Path) -> Open:
    return lambda allow_missing=False, **keys: open_source(
        write_table(folder / "table", open_table("table", FRAME, **keys, allow_missing=True)),
        allow_missing=allow_missing,
    )


TABLES = {
    "pandas": opened(FRAME),
    "categories": opened(FRAME.assign(town=pd.Categorical(FRAME["town"], ["Linz", "Porto", "Graz"]))),
    "polars": opened(pl.DataFrame(COLUMNS).lazy()),
    "pyarrow": opened(pa.Table.from_pandas(FRAME)),
    "columns": opened(COLUMNS),
    "csv": in_file("csv"),
    "parquet": in_file("parquet"),
    "feather": opened(FRAME.reset_index(drop=True)),
    "written": written,
}


@pytest.mark.parametrize("kind", TABLES)
def test_every_container_gives_the_same_table(tmp_path: Path, kind: str) -> None:
    table = TABLES[kind](tmp_path)
    source = table(allow_missing=True, label="sold")
    assert (source.columns, source.label) == (("size", "town", "new", "built", "rooms"), "sold")
    columns, labels = cells(source)
    assert columns[:3] == [[1.5, None, 3, 4], ["Graz", "Porto", None, "Graz"], [1, 0, 1, 1]]
    assert columns[3:] == [[1, 2, 3, 0.5], [3, 4, 5, 9]]
    assert labels == COLUMNS["sold"]
    assert sorted(source.categories[1]) == ["Graz", "Porto"], "a category without rows is no text of the table"
    assert list(source.dates) == [3]
    with pytest.raises(DataError, match=r"'size'.*missing=\"mean\""):
        table(label="sold").read(0, 4)
    chosen = table(features=["new", "built"], weight="rooms", label="sold")
    assert (chosen.columns, chosen.read_all().weights[1:3].tolist()) == (("new", "built"), [4, 5])


X, Y = np.arange(12.0).reshape(6, 2), np.array([0, 1, 1, 0, 1, 0])


@pytest.mark.parametrize(
    "x", [X, X.tolist(), coo_array(X), pd.DataFrame(X), pl.DataFrame(X), pa.table({"a": X[:, 0], "b": X[:, 1]})]
)
@pytest.mark.parametrize(
    "y",
    [Y, Y.tolist(), pd.Series(Y, name="y"), pl.Series("y", Y), pa.array(Y), pd.DataFrame({"y": Y}), pd.Categorical(Y)],
)
def test_features_and_labels_may_be_passed_separately(x: Any, y: Any) -> None:
    source = open_table("data", (x, y))
    found, labels = source.read(2, 5)
    assert (found if isinstance(found, np.ndarray) else found.toarray()).tolist() == X[2:5].tolist()
    assert labels.tolist() == Y[2:5].tolist()
    assert source.label_type == "integer"


def test_labels_may_be_text_and_rows_may_have_weights() -> None:
    source = open_table("data", (X, np.where(Y, "spam", "ham"), [1, 2, 3, 4, 5, 6]))
    assert cells(source)[1] == ["ham", "spam", "spam", "ham", "spam", "ham"]
    assert source.read_all().weights[1:3].tolist() == [2, 3]


def test_images_keep_their_shape(tmp_path: Path) -> None:
    images = np.arange(60.0).reshape(5, 3, 4)
    name = write_table(tmp_path / "images", open_table("images", (images, range(5))))
    for source in (open_table("images", (images, range(5))), open_source(name)):
        assert (source.shape, source.features) == ((3, 4), 12)
        assert source.read(1, 2)[0].tolist() == [images[1].ravel().tolist()]


def test_written_arrays_are_mapped_and_keep_their_type(tmp_path: Path) -> None:
    source = open_source(write_table(tmp_path / "data", open_table("data", (X.astype(np.float32), Y, np.ones(6)))))
    x, _ = source.read(0, 6)
    assert (x.dtype, isinstance(x.base, np.memmap)) == (np.float32, True)
    assert source.read_all().weights.tolist() == [1] * 6
    sparse = open_source(write_table(tmp_path / "sparse", open_table("sparse", (coo_array(X), Y))))
    assert (sparse.read(1, 3)[0].toarray().tolist(), sparse.features) == (X[1:3].tolist(), 2)


def test_new_rows_may_have_the_training_columns_in_any_order() -> None:
    train = open_table("train", FRAME, label="rooms", allow_missing=True)
    train.read(0, 4)
    new = pd.DataFrame({"id": [1], **{title: COLUMNS[title][:1] for title in reversed(COLUMNS)}})
    for rows in (new, new.drop(columns="rooms")):
        assert cells(open_table("new", rows, known=train.known, has_label=False))[0] == [
            [1.5],
            ["Graz"],
            [1],
            [1],
            ["yes"],
        ]
    wrong = {
        "town": "column 'town' of the training data is missing",
        "size": "row 0, counted from 0: column 'size' holds numbers, but also 'x'",
    }
    with pytest.raises(DataError, match=wrong["town"]):
        open_table("new", new.drop(columns="town"), known=train.known, has_label=False)
    with pytest.raises(DataError, match=wrong["size"]):
        open_table("new", new.assign(size="x"), known=train.known, has_label=False)


def test_a_column_of_several_types_is_text() -> None:
    frame = pd.DataFrame({"a": ["x", 2, None, "x"], "y": range(4)})
    assert cells(open_table("data", frame, allow_missing=True))[0] == [["x", "2", None, "x"]]


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ((X, Y[:3]), "x has 6 rows but there are 3 labels"),
        ((X[:, 0], Y), r"x\.reshape\(-1, 1\) makes a single feature"),
        ((X * 1j, Y), "x: complex128 found"),
        ((X[:2], Y[:2], [1.0, -2.0]), "row 1, counted from 0: the weight is -2"),
        ((X, Y, [1, 2]), r"the weights: shape \(2,\)"),
        (np.zeros((3, 2, 2)), r"ndarray of shape \(3, 2, 2\) found; a pair"),
        (np.array([["1", "no"], ["2", "yes"]]), "x: <U3 found; .*or a DataFrame"),
        (coo_array(X), r"coo_array of shape \(6, 2\) found; a pair"),
        ({"a": [1, 2], "y": [1]}, "the columns have different numbers of rows"),
        (pd.DataFrame({"a": [[1], [2]], "y": [0, 1]}), "column 'a' holds list"),
        (pd.DataFrame({"a": [1j, 2j], "y": [0, 1]}), "column 'a': cannot be read"),
        ({}, "dict found; a pair"),
        (5, "int found; a pair"),
    ],
)
def test_an_error_names_what_is_wrong(data: Any, message: str) -> None:
    with pytest.raises(DataError, match=message):
        open_table("data", data).read(0, 2)


def test_text_that_a_linear_model_cannot_use_is_named() -> None:
    number = np.arange(60)
    table = pd.DataFrame(
        {"area": [f"{value / 7:.2f}" for value in number], "name": [f"C{value:03}" for value in number]}
    )
    table.loc[5, "area"] = "unknown"
    table["size"], table["y"] = np.where(number % 2, "1.5", "2.5"), number
    notes = open_table("data", table, label="y").notes
    assert [note.split("'")[1] for note in notes] == ["area", "name"]
    assert "holds numbers as text" in notes[0]
    assert "has a different text in almost every row" in notes[1]


@pytest.mark.parametrize("dtype", sorted(map(str, PLAIN_TYPES)))
def test_a_numpy_column_is_converted_as_pyarrow_converts_it(dtype: str) -> None:
    values = (np.arange(21) % 5).astype(dtype)
    if values.dtype.kind == "f":
        values[[3, 12]] = np.nan
    unaligned = np.frombuffer(b"." + values.tobytes(), dtype, offset=1)
    for column in (values, values[::-2], values[:0], values[:3], unaligned):
        found, expected = arrow_array("x", column), pa.array(column, from_pandas=True)
        assert (found, found.null_count) == (expected, expected.null_count)
