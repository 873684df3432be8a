"""Columns are resolved once, in training. Other data is matched with the result, even without names or a label."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import paramserver as ps

CLICKS = "sparse_logistic_regression"
RNG = np.random.default_rng(0)
#: Some of these hexadecimal ids have only digits, so a first row can look like a header.
ADS = np.array(["68fa1c64", "1", "36103457", "a73ee51b"])[np.arange(400) % 4]
LOG = pd.DataFrame(
    {"clicked": np.arange(400) % 2, "request": RNG.integers(9, size=400), "count": RNG.integers(9, size=400), "ad": ADS}
)


def without_header(file: Path, table: pd.DataFrame) -> Path:
    file.parent.mkdir(exist_ok=True, parents=True)
    table.to_csv(file, sep="\t", header=False, index=False)
    return file


def by_name() -> Any:
    result = ps.train(CLICKS, LOG, label="clicked", hash=["ad"], ignore=["request"], workers=0)
    return result.predict_proba(LOG)


@pytest.mark.parametrize("has_label", [True, False])
def test_hash_by_number_finds_the_column_by_its_name_afterwards(tmp_path: Path, has_label: bool) -> None:
    ps.train(CLICKS, LOG, label=0, hash=range(3, 4), ignore=[1], workers=0).save(tmp_path / "model")
    new = LOG[["ad", "count", "clicked"] if has_label else ["ad", "count"]]
    np.testing.assert_array_equal(ps.load(tmp_path / "model").predict_proba(new), by_name())


@pytest.mark.parametrize("dropped", [[], ["clicked"], ["clicked", "request"]])
@pytest.mark.parametrize("first_row", [0, 1])
@pytest.mark.parametrize("names", [{}, {"columns": [*LOG]}])
def test_new_rows_without_a_header_may_lack_the_label(
    tmp_path: Path, dropped: list[str], first_row: int, names: dict[str, Any]
) -> None:
    # Without `columns`, training has to guess that there is no header. This first row makes that easy.
    train = without_header(tmp_path / "train.txt", LOG[2:])
    result = ps.train(CLICKS, train, label=0, hash=[-1], ignore=[1], workers=0, **names)
    result.save(tmp_path / "model")
    new = without_header(tmp_path / "new.txt", LOG[first_row:].drop(columns=dropped))
    probabilities = ps.load(tmp_path / "model").predict_proba(new)[:, 1]
    assert np.abs(probabilities - LOG["clicked"][first_row:]).max() < 0.2


def test_columns_names_a_file_whose_first_row_looks_like_a_header(tmp_path: Path) -> None:
    file = without_header(tmp_path / "train.txt", LOG.assign(request=0))
    with pytest.raises(ps.RequestError, match="name its columns in `columns`"):
        ps.train(CLICKS, file, label=0, hash=[3], workers=0)
    result = ps.train(CLICKS, file, columns=[*LOG], label="clicked", hash=["ad"], ignore=["request"], test=file)
    np.testing.assert_array_equal(result.predict_proba(LOG), by_name())
    assert result.metrics["test_accuracy"] == 1
    LOG[["ad", "count"]].to_csv(tmp_path / "named.csv", index=False)
    np.testing.assert_array_equal(result.predict_proba(tmp_path / "named.csv"), by_name())

    new = without_header(tmp_path / "new.txt", LOG.drop(columns="clicked"))
    result.write_predictions(new, tmp_path / "out.csv", copy=["request"])
    assert pd.read_csv(tmp_path / "out.csv").equals(LOG[["request", "clicked"]])


def test_later_files_have_no_header_if_the_first_has_none(tmp_path: Path) -> None:
    without_header(tmp_path / "days/1.txt", LOG[2:200])
    without_header(tmp_path / "days/2.txt", LOG[200:])
    assert ps.train(CLICKS, tmp_path / "days", label=0, hash=[3], workers=0).data.rows == 398


def test_a_partition_is_not_mistaken_for_the_missing_label(tmp_path: Path) -> None:
    rows = LOG[["clicked", "count", "ad"]][2:]
    without_header(tmp_path / "train/1.txt", rows)
    without_header(tmp_path / "new/day=3/1.txt", rows.drop(columns="clicked"))
    result = ps.train(CLICKS, tmp_path / "train", label=0, hash=[2], workers=0)
    assert result.predict(tmp_path / "new").tolist() == rows["clicked"].tolist()


def test_the_next_day_has_the_keys_of_the_first(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"label": 0, "hash": [3], "ignore": [1], "workers": 0}
    first = ps.train(CLICKS, without_header(tmp_path / "1.txt", LOG[2:]), **settings)
    second = ps.train(CLICKS, without_header(tmp_path / "2.txt", LOG), start=first, **settings)
    assert second.data.rows == 400
    assert second.data.notes == ()
    np.testing.assert_array_equal(second.theta["w.keys"], first.theta["w.keys"])
    with pytest.raises(ps.RequestError, match="their number or the hashed ones differ"):
        ps.train(CLICKS, tmp_path / "2.txt", start=first, **settings | {"ignore": []})


def test_the_next_day_without_names_is_described_by_its_own_settings() -> None:
    table = pd.DataFrame(RNG.normal(size=(200, 3)), columns=[*"yab"]).eval("y = a - 2 * b")
    first = ps.train("linear_regression", table, label="y", workers=0)
    rows = table.assign(w=1)[[*"abyw"]].to_numpy()
    second = ps.train("linear_regression", rows, label=2, weight=3, start=first, learning_rate=0.001, workers=0)
    np.testing.assert_allclose(second.predict(table[["a", "b"]]), table["y"], atol=0.05)


def test_a_header_in_new_rows_is_not_predicted(tmp_path: Path) -> None:
    train = without_header(tmp_path / "train.txt", LOG[2:])
    LOG.to_csv(tmp_path / "named.csv", index=False)
    result = ps.train(CLICKS, train, label=0, hash=[1, 2, 3], workers=0)
    assert result.predict(tmp_path / "named.csv").tolist() == LOG["clicked"].tolist()

    LOG[["clicked", "request", "ad"]].to_csv(tmp_path / "lacking.csv", index=False)
    result = ps.train(CLICKS, train, columns=[*LOG], label=0, hash=[1, 2, 3], workers=0)
    with pytest.raises(ps.DataError, match="column 'count' of the training data is missing"):
        result.predict(tmp_path / "lacking.csv")


def test_numbered_columns_that_pandas_has_selected_keep_their_meaning(tmp_path: Path) -> None:
    train = without_header(tmp_path / "train.txt", LOG[2:])
    result = ps.train(CLICKS, train, label=0, hash=[1, 3], ignore=[2], workers=0)
    rows = pd.read_csv(train, sep="\t", header=None)
    for new in (rows, rows[[0, 3, 2, 1]], rows[[3, 1]], rows[[1, 2, 3]].set_axis([0, 1, 2], axis=1)):
        assert result.predict(new).tolist() == rows[0].tolist()


def test_a_dense_model_reads_new_rows_as_in_training() -> None:
    x = RNG.normal(size=(50, 4))
    x[:, 0] = x[:, 2] - 2 * x[:, 3]
    model = ps.train("linear_regression", x, label=0, ignore=[1], workers=0).model
    assert model is not None
    for new in (x, x[:, 1:], x[:, 2:]):
        np.testing.assert_allclose(model.predict(new), x[:, 0], atol=0.01)
    assert model.evaluate(x)["rmse"] < 0.01
    with pytest.raises(ps.DataError, match=r"4 \(as in training\) or 3 \(without the label\) or 2 \(only the feat"):
        model.predict(x[:, :1])


def test_weights_by_number_count_in_the_scores() -> None:
    table = pd.DataFrame({"w": [1.0, 3.0] * 20, "x": [0.0] * 39 + [1.0], "y": [0.0, 1.0] * 20})
    by_number, named = (
        ps.train("linear_regression", table, label="y", weight=weight, test=table[["y", "x", "w"]], workers=0)
        for weight in (0, "w")
    )
    assert by_number.metrics == named.metrics


def test_an_array_that_fits_two_orders_is_refused() -> None:
    table = pd.DataFrame(RNG.normal(size=(20, 3)), columns=[*"aby"])
    result = ps.train("linear_regression", table, label="y", features=["b", "a"], workers=0)
    with pytest.raises(ps.DataError, match="may be in the order of the training data or in that of `features`"):
        result.predict(table[["b", "a"]].to_numpy())


def test_columns_must_fit_a_csv_file(tmp_path: Path) -> None:
    with pytest.raises(ps.RequestError, match="has 4 columns, but `columns` has 2 names"):
        ps.train(CLICKS, without_header(tmp_path / "train.txt", LOG), columns=["a", "b"], workers=0)
    LOG.to_parquet(tmp_path / "log.parquet")
    for data in (LOG, tmp_path / "log.parquet"):
        with pytest.raises(ps.RequestError, match="is not a csv file"):
            ps.train(CLICKS, data, label="clicked", columns=[*"abcd"], workers=0)


def test_an_id_above_one_that_consists_of_digits_is_not_a_header(tmp_path: Path) -> None:
    train = without_header(tmp_path / "train.txt", LOG[["clicked", "ad", "ad"]][2:])
    (tmp_path / "new.txt").write_text("68fd1e64\t80e26c9b\n05db9164\t38247450\n", encoding="utf-8")
    assert len(ps.train(CLICKS, train, label=0, hash=[1, 2], workers=0).predict(tmp_path / "new.txt")) == 2


def test_the_next_day_keeps_the_position_of_the_label(tmp_path: Path) -> None:
    file = without_header(tmp_path / "rows.txt", pd.DataFrame(RNG.normal(size=(50, 3))))
    first = ps.train("linear_regression", file, label=0, workers=0)
    assert ps.train("linear_regression", file, start=first, workers=0).data.label == "column 0"
