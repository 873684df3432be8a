"""Real-world tables are read as intended, or a message names the ambiguous column."""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import paramserver as ps

RNG = np.random.default_rng(0)
REPEATED = 20


@pytest.fixture(autouse=True)
def _folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def train(data: Any, model: str = "softmax_regression", **settings: Any) -> Any:
    return ps.train(model, data, **{"label": "y", "workers": 0} | settings)


def frame(**columns: Any) -> pd.DataFrame:
    return pd.DataFrame(columns | {"y": ["no", "yes", "no"]}).loc[[0, 1, 2] * REPEATED].reset_index(drop=True)


def write(name: str, titles: str, rows: str) -> str:
    Path(name).write_text(titles + rows * REPEATED, encoding="utf-8", newline="")
    return name


SIZES = frame(size=[1.5, 9.5, 2.5])
#: The first lines of a file, its rows, the expected table, and the settings.
FILES: dict[str, tuple[str, str, pd.DataFrame, dict[str, Any]]] = {
    "leading zeros": ("zip,y\n", "01067,no\n04109,yes\n09111,no\n", frame(zip=["01067", "04109", "09111"]), {}),
    "NA is Namibia": ("land,y\n", "DE,no\nNA,yes\nUS,no\n", frame(land=["DE", "NA", "US"]), {}),
    "True and False": ("new,y\n", "False,no\nTrue,yes\nFalse,no\n", frame(new=[0, 1, 0]), {}),
    "decimal commas": ("size;y\n", "1,5;no\n9,5;yes\n2,5;no\n", SIZES, {}),
    "sep=;": ("sep=;\nsize;y\n", "1,5;no\n9,5;yes\n2,5;no\n", SIZES, {}),
    "comments": ("# by hand\n# in kg, rounded\nsize,y\n", "1.5,no\n9.5,yes\n2.5,no\n", SIZES, {}),
    "Windows": ("\ufeffsize,y\r\n", "1.5,no\r\n\r\n9.5,yes\r\n2.5,no\r\n", SIZES, {}),
    "line break": ('"size\n(kg)",y\n', "1.5,no\n9.5,yes\n2.5,no\n", SIZES.rename(columns={"size": "size\n(kg)"}), {}),
    "categories": ("shop,y\n", "3,no\n12,yes\n101,no\n", frame(shop=["3", "12", "101"]), {"categories": ["shop"]}),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("case", FILES)
def test_a_csv_file_is_read_as_the_intended_table(case: str) -> None:
    titles, rows, table, settings = FILES[case]
    file = write("table.csv", titles, rows)
    result = train(file, **settings)
    assert (result.predict(file) == table["y"]).all()
    assert (result.predict(table) == table["y"]).all()
    assert result.theta_sha256 == train(table).theta_sha256


def test_row_numbers_are_dropped_from_a_compressed_file_too() -> None:
    SIZES.to_csv("table.csv.gz")
    result = train("table.csv.gz")
    assert result.data.columns == ("size",)
    assert result.theta_sha256 == train(SIZES).theta_sha256


def test_a_job_file_sets_the_kinds_of_columns() -> None:
    write("table.csv", "id,shop,vat,y\n", "7,3,7,no\n5,12,7,yes\n9,101,19,no\n")
    Path("job.toml").write_text("""
        task.use = "softmax_regression"
        data = { source = "table.csv", label = "y", categories = ["shop"], ignore = ["id"] }
    """)
    result = ps.train(ps.Job.from_toml("job.toml"), workers=0, standardize=True)
    assert result.data is not None
    assert result.data.columns == ("shop", "vat")
    assert (result.predict("table.csv") == frame()["y"]).all()


def test_a_few_texts_among_numbers_are_an_error() -> None:
    write("table.csv", "age_cm,y\n", "1.5,no\n9.5,yes\n2.5,no\n")
    with open("table.csv", "a") as file:
        file.write("tall,yes\nsmall,no\n")
    with pytest.raises(ps.DataError, match=r"(?s)age_cm.*categories"):
        train("table.csv")


@pytest.mark.parametrize("cells", [("31.12.2020", "1.2.2021"), ("12%", "7.5%"), ('"1,234.5"', '"2,000.0"')])
def test_numbers_and_dates_that_are_read_as_text_are_named(cells: tuple[str, str]) -> None:
    write("table.csv", "paid_on,y\n", f"{cells[0]},no\n{cells[1]},yes\n")
    try:
        told = " ".join(train("table.csv").data.notes)
    except ps.DataError as error:
        told = str(error)
    assert "paid_on" in told


@pytest.mark.parametrize("source", ["parts", "parts/*.csv"])
def test_parts_are_one_table_even_if_some_are_empty(source: str) -> None:
    Path("parts").mkdir()
    for part, rows in enumerate([SIZES[:31], SIZES[:0], SIZES[31:]]):
        rows.to_csv(f"parts/part-{part}.csv", index=False)
    Path("parts/part-3.csv").touch()
    assert train(source).theta_sha256 == train(SIZES).theta_sha256


def test_partition_folders_become_a_column() -> None:
    table = frame(size=[1.0, 1.0, 2.0], shift=["day", "night", "day"])
    for shift, rows in table.groupby("shift"):
        Path(f"shifts/shift={shift}").mkdir(parents=True)
        rows.drop(columns="shift").to_parquet(f"shifts/shift={shift}/part-0.parquet", index=False)
    assert (train("shifts").predict(table) == table["y"]).all()


def test_unknown_categories_are_counted_and_named_once(caplog: pytest.LogCaptureFixture) -> None:
    result = train(frame(home_town=["Graz", "Oslo", "Wien"]))
    caplog.clear()
    new = ["Ulm", *["Oslo"] * 20_000, "Bern", "Rom"]
    with warnings.catch_warnings(record=True) as found:
        warnings.simplefilter("always")
        assert (result.predict(pd.DataFrame({"home_town": new}))[1:-2] == "yes").all()
    [message] = [each for each in [*caplog.messages, *(str(each.message) for each in found)] if "home_town" in each]
    assert "3" in message
    assert any(town in message for town in ("Ulm", "Bern", "Rom"))


PEOPLE = frame(height=[1.5, 9.5, 2.5], town=["Graz", "Oslo", "Graz"])


@pytest.mark.parametrize(
    "new",
    [
        PEOPLE.assign(height=pd.Timestamp("2024-12-31")),
        PEOPLE.assign(height="2024-12-31"),
        PEOPLE.drop(columns="height"),
    ],
    ids=["dates", "dates as text", "missing"],
)
def test_a_column_that_differs_from_the_training_data_is_named(new: pd.DataFrame) -> None:
    with pytest.raises(ps.DataError, match="height"):
        train(PEOPLE).predict(new)


def test_masked_cells_are_empty_cells() -> None:
    x = RNG.normal(size=(60, 2))
    y, is_empty = x.sum(axis=1), x > 1
    masked = np.ma.array(x, mask=is_empty)
    with pytest.raises(ps.DataError, match="missing"):
        train((masked, y), "linear_regression", label="")
    settings = {"label": "", "missing": "mean"}
    expected = train((np.where(is_empty, np.nan, x), y), "linear_regression", **settings)
    assert train((masked, y), "linear_regression", **settings).theta_sha256 == expected.theta_sha256


def test_many_distinct_integer_labels_can_be_classes_or_regression_targets() -> None:
    y = np.arange(90) % 30
    try:
        told = " ".join(train((y[:, None] * 1.0, y), "mlp", label="").data.notes)
    except ps.RequestError as error:
        told = str(error)
    assert all(word in told for word in ("output", "value", "classes"))


def test_an_extra_column_is_not_mistaken_for_the_label() -> None:
    x = np.random.default_rng(0).normal(size=(50, 3))
    y = x.sum(axis=1)
    both = np.column_stack([x, y])
    model = ps.train("linear_regression", (x, y), workers=0, run=False).model
    assert model is not None
    with pytest.raises(ps.DataError, match="4 features, but training has 3"):
        model.predict(both)
    of_table = ps.train("linear_regression", both, label="3", workers=0, run=False).model
    assert of_table is not None
    np.testing.assert_array_equal(of_table.predict(both), model.predict(x))


@pytest.mark.parametrize(
    ("use", "keys"), [("logistic_regression", {}), ("sparse_logistic_regression", {"hash": ["town"]})]
)
def test_blanks_do_not_separate_csv_files_and_data_frames(tmp_path: Path, use: str, keys: dict[str, Any]) -> None:
    text = "size,town,y\n" + '1,Graz,no\n1,"Ulm",yes\n' * 30
    (plain := tmp_path / "plain.csv").write_text(text, encoding="utf-8")
    (padded := tmp_path / "padded.csv").write_text(text.replace(",", ", "), encoding="utf-8")
    frame = pd.read_csv(padded)
    tables = plain, padded, frame
    for table in tables:
        model = ps.train(use, table, label="y", workers=0, **keys).model
        labels = frame[" y"] if table is frame else frame[" y"].str.strip()
        for other in tables:
            assert model.predict(other).tolist() == labels.tolist()
            assert model.evaluate(other) == model.evaluate(plain)


def test_nobody_is_told_to_leave_out_all_rows() -> None:
    x = np.arange(20.0)[:, None]
    model = ps.train("logistic_regression", (x, ["no", "yes"] * 10), workers=0).model
    with pytest.raises(ps.DataError, match=r"20 rows have others, such as 'no\.'\. No row has a known class: spell"):
        model.evaluate((x, ["no.", "yes."] * 10))
    with pytest.raises(ps.DataError, match=r"but 10 rows have others, such as 'no\.': leave out these rows"):
        model.evaluate((x, ["no.", "yes"] * 10))
