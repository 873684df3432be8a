"""CSV files as people write them. `test_real_world_tables` tests training on such files."""

from __future__ import annotations

import gzip
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import array_shapes, arrays

from paramserver.tabular.columns.column_roles import TrainingColumns
from paramserver.tabular.columns.hashing import hash_categories
from paramserver.tabular.readers.formats import open_source
from paramserver.tabular.readers.tables import csv_file
from paramserver.wire.errors import DataError
from tests.support.cells import cells

Write = Callable[..., str]


@pytest.fixture
def write(tmp_path: Path) -> Write:
    def write(text: str | bytes, name: str = "data.csv") -> str:
        (tmp_path / name).write_bytes(text if isinstance(text, bytes) else text.encode())
        return str(tmp_path / name)

    return write


@pytest.mark.long
@given(
    table=arrays(
        np.float64,
        array_shapes(min_dims=2, max_dims=2, min_side=2, max_side=6),
        elements=st.floats(allow_nan=False, allow_infinity=False),
    ),
    header=st.booleans(),
    end=st.sampled_from(["\n", "\r\n", "\r"]),
    delimiter=st.sampled_from([",", ";", "\t", "|", " "]),
    last_end=st.booleans(),
    data=st.data(),
)
def test_any_numbers_are_read_back_for_any_range(
    tmp_path_factory: pytest.TempPathFactory,
    table: Any,
    header: bool,
    end: str,
    delimiter: str,
    last_end: bool,
    data: st.DataObject,
) -> None:
    lines = [delimiter.join(map(repr, row)) for row in table.tolist()]
    if header:
        lines.insert(0, delimiter.join(f"c{i}" for i in range(table.shape[1])))
    path = tmp_path_factory.getbasetemp() / "any.csv"
    path.write_bytes((end.join(lines) + (end if last_end else "")).encode())
    source = open_source(str(path))
    assert (source.rows, source.features) == (len(table), table.shape[1] - 1)
    start = data.draw(st.integers(0, len(table) - 1))
    stop = data.draw(st.integers(start + 1, len(table)))
    x, y = source.read(start, stop)
    np.testing.assert_array_equal(np.column_stack([x, y]), table[start:stop])


@pytest.mark.parametrize(
    ("text", "columns", "is_doubtful"),
    [
        ("2019,2020,sales\n1,2,3\n", ("2019", "2020"), False),
        ("2019,2020,2021\n1,2,3\n5,1,2\n", ("2019", "2020"), False),
        ("built,sold,y\n2019,2020,3\n", ("built", "sold"), False),
        (",0,1,2\n0,1,2,3\n1,4,2,3\n", ("0", "1"), True),
        ("0,1,2\n0.3,1.5,2.1\n-0.1,0.2,0.7\n", ("0", "1"), True),
        ("1,2,x\n3,4,5\n", ("1", "2"), True),
        ("town,y\nGraz,no\nUlm,yes\nGraz,y\n", ("town",), False),
        # These first lines are data, although they count up, hold years or hold only text.
        ("0,1\n1,3\n2,5\n3,7\n", (), False),
        ("2019,2020\n2001,2002\n1999,2010\n", (), False),
        ("u1,f1,3\nu2,f1,4\n", (), False),
        ("x,o,won\no,x,lost\nx,x,won\nx,o,lost\n", (), False),
    ],
)
def test_a_header_is_detected_and_an_ambiguous_first_line_is_reported(
    write: Write, text: str, columns: tuple[str, ...], is_doubtful: bool
) -> None:
    source = open_source(write(text))
    assert source.columns == columns
    assert source.rows == text.count("\n") - bool(columns)
    assert any("the first line" in note for note in source.notes) == is_doubtful


@pytest.mark.parametrize(
    "text",
    [
        ",a,b,y\n7,1,2,3\n2,4,5,6\n",
        "Unnamed: 0.1,Unnamed: 0,a,b,y\n0,7,1,2,3\n1,2,4,5,6\n",
        ",a,b,y\nMazda RX4,1,2,3\nFiat 128,4,5,6\n",
    ],
)
@pytest.mark.parametrize(("label", "expected"), [("", 2), ("y", 2), ("-1", 2), ("a", 0)])
def test_row_numbers_that_pandas_wrote_are_neither_feature_nor_label(
    write: Write, text: str, label: str, expected: int
) -> None:
    source = open_source(write(text), label)
    x, y = source.read(0, 2)
    table = np.array([[1, 2, 3], [4, 5, 6]])
    np.testing.assert_array_equal(y, table[:, expected])
    np.testing.assert_array_equal(x, np.delete(table, expected, axis=1))
    assert "is left out, like the row numbers" in source.notes[0]


@pytest.mark.parametrize(("title", "is_told"), [("no", True), ("order_id", True), ("Row", True), ("humid", False)])
def test_columns_that_look_like_row_ids_are_kept_and_reported(write: Write, title: str, is_told: bool) -> None:
    source = open_source(write(f"{title},a,y\n7,1,2\n5,3,4\n"))
    assert source.columns == (title, "a")
    assert [f"ignore = ['{title}']" in note for note in source.notes] == [True] * is_told


@pytest.mark.parametrize(
    ("text", "columns", "labels"),
    [
        ("a,y\n1,2\n3,4\n,\n ,\n", [[1, 3]], [2, 4]),
        ("a,y\n1,2\n \n\n3,4\n\t\n", [[1, 3]], [2, 4]),
        ("a,y,,,\n1,2,,,\n3,4,,,\n", [[1, 3]], [2, 4]),
        ("0,5;2,0\n3,0;-4,25\n", [[0.5, 3]], [2, -4.25]),
        ("a, y\n+1, 2\n", [[1]], [2]),
        (
            'a,text,y\n1,"long\ntext, ""quoted""",2\n3,5" disk,4\n',
            [[1, 3], ['long\ntext, "quoted"', '5" disk']],
            [2, 4],
        ),
        ("age,work\n20-29, State-gov\n30-39, ?\n", [["20-29", "30-39"]], ["State-gov", "?"]),
        ("day,y\n1970-01-02,1\n1970-01-03 12:00:00,2\n", [[1, 2.5]], [1, 2]),
        ("a,y\nTrue,1\n?,2\n", [[1, None]], [1, 2]),
        ("a,b,y\n1,u,no\nNA,,\n4,NA,yes\n", [[1, None, 4], ["u", None, "NA"]], ["no", None, "yes"]),
    ],
)
def test_common_spellings_of_cells_are_parsed(write: Write, text: str, columns: list[Any], labels: list[Any]) -> None:
    assert cells(open_source(write(text), allow_missing=True)) == (columns, labels)


@pytest.mark.parametrize(
    ("keys", "columns", "labels"),
    [
        ({}, [[1, 5], [2, 6], [3, 7]], [4, 8]),
        ({"label": "0"}, [[2, 6], [3, 7], [4, 8]], [1, 5]),
        ({"label": "-2"}, [[1, 5], [2, 6], [4, 8]], [3, 7]),
        ({"features": ["c", "a"]}, [[3, 7], [1, 5]], [4, 8]),
        ({"features": ["y", "a"]}, [[4, 8], [1, 5]], [3, 7]),
        ({"ignore": ["a", "-1"]}, [[2, 6]], [3, 7]),
        ({"ignore": ["b"], "label": "a", "weight": "c"}, [[4, 8]], [1, 5]),
        ({"categories": ["a", "-1"], "ignore": ["c"]}, [["1", "5"], [2, 6]], ["4", "8"]),
    ],
)
def test_columns_are_chosen_by_title_or_number(write: Write, keys: Any, columns: list[Any], labels: list[Any]) -> None:
    assert cells(open_source(write("a, b,c,y\n1,2,3,4\n5,6,7,8\n"), **keys)) == (columns, labels)


ROWS = "1,2\n" * 30


@pytest.mark.parametrize(
    ("text", "keys", "message"),
    [
        # Files.
        ("", {}, "the file is empty"),
        ("\n\n", {}, "the file is empty"),
        ("a,b\n", {}, "there is a header but no rows"),
        ("a b\nc d\n", {}, "it has only one column"),
        ("a,y\n1,2\n".encode("utf-16"), {}, ":1: not UTF-8 text; save the file as UTF-8"),
        (b"a,y\n1,2\n3,\xff\n", {}, ":3: not UTF-8 text"),
        (b"gr\xf6\xdfe,y\n1,2\n", {}, ":1: not UTF-8 text"),
        ("a,b\n1,2,3\n4,5,6\n", {}, ":1: .*the first line has 2 cells, but the lines below it have 3. It holds 'a,b'"),
        ("Sales,,\n,,\na,b,y\n1,2,3\n", {}, ":1: .*the first line has 1 cell, but .* have 3. It holds 'Sales,,'"),
        ("a,b\n1,2,3\n4,5\n", {}, ":2: 3 cells found, 2 expected"),
        ("1,2\n3\n", {}, ":2: 1 cell found, 2 expected"),
        # Cells.
        ("a,b,y\n1,2,3\n,,\n4,,6\n", {"label": "b"}, r":3: the label 'b' is empty"),
        ("a,y\n1,2\n\n1,\n", {}, r":4: the label 'y' is empty"),
        ("a,y\n1,2\n1,inf\n", {}, ":3: the label 'y' is infinite"),
        ("a,y\n" + ROWS + "red,1\n", {}, r":32: column 'a' holds numbers, but also 'red': .*`categories`"),
        ("a,y\n" + ROWS + "a,y\n", {}, r":32: column 'a' holds numbers, but also 'a'"),
        (
            "a,y\n2024-02-28,1\n2024-02-30,1\n",
            {},
            ":3: column 'a' holds dates such as 2024-12-31, but also '2024-02-30'",
        ),
        ("a,y\n2024-02-28,1\n1/2/2024,1\n", {}, ":3: column 'a' holds dates such as 2024-12-31, but also '1/2/2024'"),
        ('a,y\n"1,234.5",1\n', {}, ":2: column 'a' holds numbers, but also '1,234.5'.*convert the column"),
        ("a,y\n12%,1\n7%,1\n", {}, ":2: column 'a' holds numbers, but also '12%'.*convert the column"),
        # The choice of columns.
        (",y\n0,1\n", {}, "there is no feature besides.*without a name"),
        (
            "a,target\n1,2\n",
            {"label": "tagret"},
            "no column 'tagret' for `label`, did you mean 'target'.*Columns: a, t",
        ),
        ("1,2\n", {"label": "y"}, "no column 'y' for `label`. Columns: 0, 1"),
        ("1,2\n", {"label": "2"}, "no column '2' for `label`. Columns: 0, 1"),
        ("y,y,a\n1,2,3\n", {"label": "y"}, "2 columns have the name 'y'"),
        ("a,b,y\n1,2,3\n", {"ignore": ["y"], "label": "y"}, "'y' cannot be in `label` and in `ignore`"),
        ("a,b,y\n1,2,3\n", {"weight": "y", "label": "y"}, "'y' cannot be in `label` and in `weight`"),
        ("a,b,y\n1,2,3\n", {"ignore": ["a"], "features": ["a"]}, "'a' cannot be in `ignore` and in `features`"),
        ("a,b,y\n1,2,3\n", {"weight": "a", "features": ["a"]}, "'a' cannot be in `weight` and in `features`"),
        ("a,b,y\n1,2,3\n", {"categories": ["size"]}, "no column 'size' for `categories`. Columns: a, b, y"),
        ("a,b,y\n1,2,3\n", {"ignore": ["a", "b"]}, "there is no feature besides the label"),
        ("a,b,y\n1,2,3\n1,-6,3\n", {"weight": "b"}, ":3: the weight is -6"),
        # Hashed columns.
        ("a,b,y\nu,x,1\nv,w,1\n", {"hash": ["a"]}, "column 'b' holds categories, but `hash` does not name it"),
        ("a,b,y\nu,1,1\n", {"hash": ["aa"]}, "no column 'aa' for `hash`, did you mean 'a'"),
        ("a,b,y\nu,1,1\n", {"hash": ["y"]}, "column 'y' is in `hash`, but is no feature"),
    ],
)
def test_an_error_names_the_location_and_the_remedy(
    write: Write, text: str | bytes, keys: dict[str, Any], message: str
) -> None:
    with pytest.raises(DataError, match=message) as error:
        open_source(write(text), **keys).read(0, 3)
    assert "data.csv" in str(error.value)


def lines(cell: str) -> str:
    return "".join(f"{row},{cell.format(row % 3)}\n" for row in range(200))


@pytest.mark.parametrize(
    "text", [lines("{}"), lines("{}") + "7,2.5\n", lines("{}") + "7,\n", lines("{}.5"), lines("u{}")]
)
def test_a_large_file_is_read_like_a_small_one(write: Write, monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    small = open_source(write("a,y\n" + text), allow_missing=True)
    expected = cells(small)
    monkeypatch.setattr(csv_file, "BLOCK_BYTES", 100)
    large = open_source(write("a,y\n" + text), allow_missing=True)
    assert cells(large) == expected
    assert large.label_type == small.label_type


@pytest.mark.parametrize(
    ("row", "message"),
    [
        (b"x,1", ":202: column 'a' holds numbers, but also 'x': .*`categories` or `ignore`"),
        (b"1", ":202: 1 cell found, 2 expected"),
        (b"\xff,1", ":202: not UTF-8 text"),
        (b",1", ":202: feature 'a' is empty"),
    ],
)
def test_an_error_deep_in_a_large_file_names_its_line(
    write: Write, monkeypatch: pytest.MonkeyPatch, row: bytes, message: str
) -> None:
    monkeypatch.setattr(csv_file, "BLOCK_BYTES", 100)
    with pytest.raises(DataError, match=message):
        open_source(write(b"a,y\n" + lines("{}").encode() + row + b"\n")).read(0, 201)


PADDED = [
    ["town", "size", "user", "y"],
    *[['"Ulm, Donau"', "3", "u", "no"], ["Graz", "NA", '"v"', "yes"], ["", "?", "", "no"], ['""', '"4"', "7", ""]] * 9,
    ['"a, ""b"", c"', "5", "u2", "yes"],
]


@pytest.mark.parametrize("block_bytes", [100, csv_file.BLOCK_BYTES])
@pytest.mark.parametrize("delimiter", [",", ";", "\t"])
@pytest.mark.parametrize("padding", [" {}", "{} ", "  {}  ", "{}\u00a0"])
def test_blanks_around_cells_change_nothing(
    write: Write, monkeypatch: pytest.MonkeyPatch, padding: str, delimiter: str, block_bytes: int
) -> None:
    def read(padding: str, **keys: Any) -> Any:
        text = "".join(delimiter.join(map(padding.format, row)) + "\n" for row in PADDED)
        source = open_source(write(gzip.compress(text.encode()), "data.csv.gz"), allow_missing=True, **keys)
        return source.columns, cells(source) if not keys else source.read_all().x[:, ::2].tolist()

    monkeypatch.setattr(csv_file, "BLOCK_BYTES", block_bytes)
    assert read(padding) == read("{}")
    assert read(padding, hash=["town", "user"]) == read("{}", hash=["town", "user"])
    assert read(padding)[1][0][0][-5:] == ["Ulm, Donau", "Graz", None, None, 'a, "b", c']


@pytest.mark.parametrize("title", ["|fold 2", "Sales", "Sales of May", "Sales, 2024", "[Sales]", "2024"])
@pytest.mark.parametrize("delimiter", [",", ", ", ";", "\t"])
@pytest.mark.parametrize("header", ["", "a,b,y\n", "\nby month\na,b,y\n"])
def test_a_title_is_named_and_can_become_a_comment(write: Write, title: str, delimiter: str, header: str) -> None:
    table = (header + "1,2,3\n" * 5).replace(",", delimiter)
    with pytest.raises(DataError, match=r"data\.csv:1: .* the lines below it have 3\. .* put # before it") as error:
        open_source(write(f"{title}\n{table}"))
    assert repr(title) in str(error.value)
    assert open_source(write(f"#{title}\n{table}".replace("by month", "#"))).rows == 5


def test_a_single_column_may_have_decimal_commas_but_no_title(write: Write) -> None:
    keys: dict[str, Any] = {"known": TrainingColumns(("a",), "y", {}, False, 1), "has_label": False}
    assert cells(open_source(write("a\n1,5\n2,5\n"), **keys))[0] == [[1.5, 2.5]]
    with pytest.raises(DataError, match=r":1: .*the first line has 2 cells, but the lines below it have 1"):
        open_source(write("Sales, 2024\na\n1\n2\n"), **keys)


#: Titles, label, kinds of the columns, whether the label is text, and number of features.
KNOWN = TrainingColumns(("a", "zip"), "y", {1: "category"}, False, 2)


@pytest.mark.parametrize(
    "text",
    ["y,id,zip,a\n3,9,2,1\n", "a,zip,y,id\n1,2,3,9\n", ",zip,a,y\n0,2,1,3\n", " a , zip, y\n1,2,3\n", "1,2,3\n"],
)
def test_other_data_are_read_like_the_training_data(write: Write, text: str) -> None:
    assert cells(open_source(write(text), known=KNOWN)) == ([[1], ["2"]], [3])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a,zpi,y\n1,2,3\n", r"column 'zip' of the training data is missing, did you mean 'zpi'\?"),
        ("a,zip\n1,2\n", "the label is missing"),
        ("a,id,zip,town\n1,2,3,4\n", "the label may be any of id, town; name its column in `label`"),
        ("a,zip,y\n1,2,3\nx,2,3\n", ":3: column 'a' holds numbers, but also 'x'"),
    ],
)
def test_incompatible_other_data_are_refused(write: Write, text: str, message: str) -> None:
    with pytest.raises(DataError, match=message):
        open_source(write(text), known=KNOWN)


@pytest.mark.parametrize(
    ("text", "titles", "columns"),
    [
        ("id,town,price\n7,Graz,3\n8,,\n", ("town", "price"), [["Graz", None], [3, None]]),
        ("Graz,3\nUlm,4\n", (), [["Graz", "Ulm"], [3, 4]]),
    ],
)
def test_new_rows_need_neither_titles_nor_label(
    write: Write, text: str, titles: tuple[str, ...], columns: list[Any]
) -> None:
    known = TrainingColumns(titles, "fee", {0: "category"}, False, 2)
    source = open_source(write(text), known=known, has_label=False, allow_missing=True)
    assert cells(source)[0] == columns


def key(column: str, text: str) -> int:
    return int(hash_categories(column, [text])[0])


def test_hashed_columns_become_keys_and_numbers_stay(write: Write) -> None:
    path = write('city,hour,y,price\nGraz,"a, b",1,2.5\n01,,0,-1\nGraz,7.0,1,0\n')
    source = open_source(path, "y", hash=["hour", "city"])
    x, y = source.read(0, 3)
    assert y.tolist() == [1, 0, 1]
    assert x.tolist() == [
        [key("city", "Graz"), key("hour", "a, b"), 2.5],
        [key("city", "01"), key("hour", ""), -1],
        [key("city", "Graz"), key("hour", "7"), 0],
    ]
    untitled = open_source(write("u1,f1,3\nu2,f1,4\n"), "2", hash=["0", "1"])
    assert untitled.read(0, 1)[0].tolist() == [[key("0", "u1"), key("1", "f1")]]


def test_hashed_test_data_keep_the_keys_of_training(write: Write) -> None:
    train = open_source(write("city,y,hour,price\nGraz,1,7,2.5\n"), "y", hash=["city"])
    path = write("price,note,hour,city,y\n2.5,x,7,Graz,1\n", "test.csv")
    test = open_source(path, "y", hash=["city"], known=train.known)
    assert test.read(0, 1)[0].tolist() == train.read(0, 1)[0].tolist() == [[key("city", "Graz"), 7, 2.5]]
