"""Columns that are copied next to predictions keep their values."""

from datetime import datetime
from decimal import Decimal
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from pyarrow import feather, parquet

from paramserver.tabular.columns.column_roles import TrainingColumns
from paramserver.tabular.readers.copied_columns import open_copied_columns
from paramserver.tabular.readers.tables import arrow_files
from paramserver.wire.errors import DataError

TYPED = pa.table(
    {
        "signed": [2**53 + 1, None, -(2**63)],
        "unsigned": pa.array([2**64 - 1, 0, None], pa.uint64()),
        "zip": ["007", "", None],
        "time": pa.array([1, None, 2**60 + 1], pa.timestamp("ns", "UTC")),
        "price": [Decimal("0.10"), None, Decimal("12345678901234567890.12")],
        "shop": pa.array(["a", None, "b"]).dictionary_encode(),
        "tags": pa.array([[1], [], None], pa.list_(pa.field("element", pa.int64()))),
    }
)


@pytest.fixture(autouse=True)
def _small_blocks(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(arrow_files, "BLOCK_ROWS", 2)


def copy(data, *wanted, trained_on=("x",)):
    known = TrainingColumns(trained_on, "y", {}, has_text_label=False, features=1)
    return pa.concat_tables(open_copied_columns(data, wanted, {"known": known, "has_label": False}).blocks)


def write_parts(*columns):
    Path("data").mkdir()
    for number, column in enumerate(columns):
        parquet.write_table(pa.table({"id": column}), f"data/part-{number}.parquet")
    return "data"


@pytest.mark.parametrize("write", [parquet.write_table, feather.write_feather, None])
def test_values_and_types_stay_as_they_are(write):
    if write is not None:
        write(TYPED, "data")
    copied = copy("data" if write else TYPED, *TYPED.column_names)
    assert copied.schema == TYPED.schema
    assert copied.to_pydict() == TYPED.to_pydict()


def test_sparks_timestamps_keep_their_year():
    until = [datetime.fromisoformat("9999-12-31 23:59:59.999999")]
    parquet.write_table(pa.table({"until": until}), "data", use_deprecated_int96_timestamps=True, store_schema=False)
    assert copy("data", "until").to_pydict() == {"until": until}


def test_csv_cells_stay_text():
    Path("data.csv").write_text("id,x\n007,1\n1.50,2\nNA,3\n,4\n")
    assert copy("data.csv", "id").to_pydict() == {"id": ["007", "1.50", "NA", None]}


def test_columns_are_found_by_number():
    Path("named.csv").write_text("id,x,day\n7,1,mon\n")
    Path("plain.csv").write_text("7,1\n8,2\n")
    assert copy("named.csv", "-1", "0", "id").to_pydict() == {"day": ["mon"], "id": ["7"]}
    assert copy("plain.csv", "0", trained_on=()).to_pydict() == {"column 0": ["7", "8"]}


@pytest.mark.parametrize("suffix", ["csv", "parquet", "feather"])
def test_partitions_can_be_copied_alone(suffix):
    for folder in ("day=1/zip=007", "day=__HIVE_DEFAULT_PARTITION__/zip=8"):
        Path("data", folder).mkdir(parents=True)
        getattr(pd.DataFrame({"x": [1.5, 2.5]}), f"to_{suffix}")(f"data/{folder}/part-0.{suffix}")
    assert copy("data", "day", "zip").to_pydict() == {"day": [1, 1, None, None], "zip": ["007", "007", "8", "8"]}


@pytest.mark.parametrize("index", [pd.Index([9, 4, 7], name="id"), pd.RangeIndex(30, 0, -10, name="id")])
@pytest.mark.parametrize("is_file", [False, True])
def test_a_pandas_index_can_be_copied(index, is_file):
    rows = pd.DataFrame({"x": [1.0, 2.0, 3.0], "shop": pd.Categorical([5, 6, 5])}, index)
    rows.to_parquet("data")
    data = "data" if is_file else rows
    assert copy(data, "id").to_pydict() == {"id": [*index]}
    assert copy(data, "id", "-1").to_pydict() == {"id": [*index], "shop": [5, 6, 5]}


def test_python_integers_beyond_64_bits_keep_their_digits():
    ids = [2**64 - 1, 2**70]
    assert [*map(int, copy({"id": ids}, "id")["id"].to_pylist())] == ids


def test_a_lazy_query_runs_once():
    pl = pytest.importorskip("polars")
    query = pl.LazyFrame({"id": [*map(str, range(99))]}).select(pl.col("id").shuffle().cast(pl.Categorical))
    copied = open_copied_columns(query, ["id"], {})
    assert next(copied.blocks)["id"].to_pylist() == copied.data["id"].to_list()


@pytest.mark.parametrize(
    "columns",
    [
        (pa.array([1], pa.int32()), pa.array([2**53 + 1])),
        (pa.array([1], pa.uint8()), pa.array([2**64 - 1], pa.uint64())),
        (pa.array([0.1], pa.float32()), pa.array([0.1])),
        (pa.nulls(1), pa.array(["a"]).dictionary_encode()),
        (pa.array(["a"]).dictionary_encode(), pa.array(["b"], pa.large_string()), pa.array([], pa.int8())),
    ],
)
def test_files_with_different_types_get_one_that_holds_all_values(columns):
    assert copy(write_parts(*columns), "id")["id"].to_pylist() == [v for each in columns for v in each.to_pylist()]


@pytest.mark.parametrize("other", [pa.array([0.5]), pa.array(["007"]), pa.array([1], pa.uint64())])
def test_types_that_would_change_values_are_refused(other):
    with pytest.raises(
        DataError, match=rf"'id' cannot be copied .* int64 in part-0\.parquet and {other.type} in part-1"
    ):
        open_copied_columns(write_parts([1], other), ["id"], {})


def test_a_missing_or_ambiguous_column_is_refused_before_any_row_is_read():
    data = write_parts([1], [2])
    parquet.write_table(pa.table({"key": [3]}), "data/part-2.parquet")
    with pytest.raises(DataError, match=r"part-2\.parquet: column 'id' for `copy` is missing"):
        open_copied_columns(data, ["id"], {})
    with pytest.raises(DataError, match="there is no column 'idd' for `copy`"):
        open_copied_columns(data, ["idd"], {})
    with pytest.raises(DataError, match="2 columns have the name 'id'"):
        open_copied_columns(pa.table([[1], [2]], names=["id", "id"]), ["id"], {})


def test_data_without_named_columns_is_refused():
    np.save("data.npy", np.ones((2, 1)))
    Path("data.svm").write_text("1 1:2\n")
    for data in ("data.npy", "data.svm", np.ones((2, 1))):
        with pytest.raises(DataError, match="`copy` needs named columns"):
            copy(data, "0")
    with pytest.raises(DataError, match="every column must be a list"):
        copy({"id": 7, "x": 1}, "id")
