"""Predictions are written next to the columns that identify their rows."""

import io
from pathlib import Path
from uuid import UUID

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from pyarrow import parquet

import paramserver as ps
from paramserver.models.files import data_file
from paramserver.tabular.readers.copied_columns import CopiedColumns
from paramserver.tabular.readers.tables import arrow_files
from paramserver.training.results import prediction_files
from paramserver.training.results.prediction_files import Predictions, write_predictions
from tests.support.command_line import run_cli

FIRST_ID = 2**63 + 1
ROWS = pd.DataFrame({"id": np.arange(120, dtype=np.uint64) + FIRST_ID, "x": np.arange(120.0), "y": np.arange(120.0)})
READERS = {
    "out.csv": pd.read_csv,
    "out.tsv": lambda name: pd.read_csv(name, sep="\t"),
    "out.parquet": pd.read_parquet,
    "out.PQ": pd.read_parquet,
}


@pytest.fixture(scope="module")
def result():
    return ps.train("linear_regression", ROWS, label="y", ignore=["id"], workers=0, run=False)


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("new").mkdir()
    for number in range(12):
        ROWS[10 * number : 10 * number + 10].to_parquet(f"new/part.{number}.parquet", index=False)


def columns(*blocks):
    return CopiedColumns(blocks[0].schema, iter(blocks), None)


def lines(blocks, copied=None, label="y", classes=None):
    write_predictions(Predictions(map(np.array, blocks), label, classes), copied, Path("out.csv"))
    return Path("out.csv").read_text(encoding="utf-8").splitlines()


@pytest.mark.parametrize("out", READERS)
@pytest.mark.parametrize("is_large", [False, True])
def test_each_prediction_is_next_to_its_id(result, monkeypatch, out, is_large):
    if is_large:
        monkeypatch.setattr(data_file, "LARGE_BYTES", 1)
        monkeypatch.setattr(arrow_files, "BLOCK_CELLS", 6)
        monkeypatch.setattr(prediction_files, "ROW_GROUP_BYTES", 500)
    assert result.write_predictions("new", out, copy=["id"]) == 120
    written = READERS[out](out).sort_values("id")
    assert [*written] == ["id", "y"]
    assert written["id"].tolist() == ROWS["id"].tolist()
    np.testing.assert_allclose(written["y"], ROWS["y"], atol=0.4)


def test_the_command_prints_a_header_with_copied_columns(result, capsys):
    result.save("model")
    assert run_cli("predict", "model", "new", "--copy", "y", "--copy", "id") == 0
    printed = pd.read_csv(io.StringIO(capsys.readouterr().out))
    assert [*printed] == ["y", "id", "predicted_y"]
    np.testing.assert_allclose(printed["predicted_y"], printed["y"], atol=0.4)
    assert run_cli("predict", "model", "new", "--out", "out.parquet") == 0
    assert pd.read_parquet("out.parquet")["y"].tolist() == result.predict("new").tolist()


def test_a_hashed_column_is_copied_as_its_id():
    rows = pd.DataFrame({"user": ["007", "7"] * 20, "clicked": ["no", "yes"] * 20})
    result = ps.train("sparse_logistic_regression", rows, label="clicked", hash=["user"], workers=0, run=False)
    result.write_predictions(rows, "out.parquet", copy=["user"])
    assert pd.read_parquet("out.parquet").to_dict("list") == rows.to_dict("list")
    result.write_predictions(rows, "out.parquet", copy=["user"], probabilities=True)
    np.testing.assert_array_equal(pd.read_parquet("out.parquet")[["no", "yes"]], result.predict_proba(rows))


@pytest.mark.parametrize(
    ("block", "label", "classes", "header"),
    [
        ([[1]], "", None, "Y,1,predicted_y,prediction"),
        ([1], "y", None, "Y,1,predicted_y,predicted_predicted_y"),
        ([[[1], [2]]], "z", None, "Y,1,predicted_y,z_0,z_1"),
        ([[0.5, 0.5]], "y", ["no", "yes"], "Y,1,predicted_y,no,yes"),
        ([[0.5, 0.5]], "y", [], "Y,1,predicted_y,probability_0,probability_1"),
    ],
)
def test_every_value_has_a_name_of_its_own(block, label, classes, header):
    written = lines([block], columns(pa.table({"Y": [0], "1": [0], "predicted_y": [0]})), label, classes)
    assert written[0] == header
    assert written[1].count(",") == header.count(",")


def test_probabilities_of_unnamed_classes_are_numbered():
    assert lines([[[0.25, 0.75]]], classes=[]) == ["0,1", "0.25,0.75"]


def test_csv_text_has_the_exact_values():
    table = pa.table(
        {
            "id": [2**53 + 1, None],
            "text": ['0,"7"', None],
            "time": pa.array([1, None], pa.timestamp("ns")),
            "share": [0.1 + 0.2, None],
        }
    )
    assert lines([[1], [2]], columns(table))[1:] == [
        '9007199254740993,"0,""7""",1970-01-01 00:00:00.000000001,0.30000000000000004,1',
        ",,,,2",
    ]


@pytest.mark.skipif(not hasattr(pa, "uuid"), reason="needs pyarrow 18")
def test_a_uuid_is_written_as_text():
    user = UUID(int=7)
    assert lines([[1]], columns(pa.table({"user": pa.array([user.bytes], pa.uuid())}))) == ["user,y", f"{user},1"]


def test_a_list_can_be_copied_only_to_parquet(result):
    rows = {"x": [1.0], "tags": [["a", "b"]]}
    with pytest.raises(ps.RequestError, match=r"'tags' holds list.*ends in \.parquet"):
        result.write_predictions(rows, "out.csv", copy=["tags"])
    result.write_predictions(rows, "out.parquet", copy=["tags"])
    assert parquet.read_table("out.parquet")["tags"].to_pylist() == rows["tags"]


def test_rows_are_written_before_later_ones_are_read():
    out = io.StringIO()

    def blocks(make):
        for number in range(3):
            assert out.getvalue().splitlines()[1:] == [f"{each},{each}" for each in range(number)]
            yield make([number])

    copied = CopiedColumns(pa.schema({"id": pa.int64()}), blocks(lambda ids: pa.table({"id": ids})), None)
    assert write_predictions(Predictions(blocks(np.array), "y", None), copied, out) == 3


@pytest.mark.parametrize("out", ["out.csv", "out.parquet"])
@pytest.mark.parametrize(("ids", "word"), [([[1, 2]], "fewer"), ([[1, 2, 3, 4]], "more"), ([[1, 2, 3], [4]], "more")])
def test_unequal_counts_are_an_error_that_keeps_the_earlier_file(monkeypatch, out, ids, word):
    monkeypatch.setattr(prediction_files, "ROW_GROUP_BYTES", 1)
    Path(out).write_bytes(b"earlier")
    copied = columns(*(pa.table({"id": each}) for each in ids))
    with pytest.raises(ps.DataError, match=f"have {word} rows than there are predictions"):
        write_predictions(Predictions(iter([np.ones(2), np.ones(1)]), "y", None), copied, Path(out))
    assert {path.name for path in Path().iterdir()} == {"new", out}
    assert Path(out).read_bytes() == b"earlier"


@pytest.mark.parametrize(
    ("data", "out", "message"),
    [
        *(("new", f"out{suffix}", "cannot be written as") for suffix in (".feather", ".csv.gz", ".JSON", ".npy")),
        ("new", "new/out.parquet", "become a part of it"),
        ("new/part.0.parquet", "new/../new/part.0.parquet", "would replace the data"),
        ("new", "missing/out.parquet", "cannot be written: No such file"),
    ],
)
def test_a_wrong_destination_is_refused_and_nothing_changes(result, data, out, message):
    before = {path: path.read_bytes() for path in Path().rglob("*.*")}
    with pytest.raises(ps.RequestError, match=message):
        result.write_predictions(data, out, copy=["id"])
    assert {path: path.read_bytes() for path in Path().rglob("*.*")} == before
