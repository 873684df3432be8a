"""Tables that are dealt out in pieces. The limits are lowered, so that a few thousand rows count as large."""

import gzip
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from pyarrow import fs
from sklearn.datasets import dump_svmlight_file
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss

import paramserver as ps
from paramserver.models.files import data_file, locations
from paramserver.models.loading.access import Access
from paramserver.models.loading.file_versions import data_version
from paramserver.tabular.readers.formats import DataReader, open_source
from paramserver.tabular.shards import shard
from paramserver.wire.errors import DataError
from paramserver.worker.data import shuffle

FEATURES = ["a", "b", "c"]
WRITERS = {
    "csv": lambda rows, path: rows.to_csv(path, index=False),
    "csv.gz": lambda rows, path: rows.to_csv(path, index=False),
    "parquet": lambda rows, path: rows.to_parquet(path, index=False),
    "feather": lambda rows, path: rows.reset_index(drop=True).to_feather(path),
    "svm": lambda rows, path: dump_svmlight_file(rows[FEATURES].to_numpy(copy=True), rows.y, str(path)),
}


@pytest.fixture(autouse=True)
def _all_is_large(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(data_file, "LARGE_BYTES", 1)
    system = fs.SubTreeFileSystem(str(tmp_path), fs.LocalFileSystem())
    monkeypatch.setattr(locations, "file_system", lambda url: (system, url.removeprefix("s3://")))


def make_rows(count=4000, offset=0.0):
    rng = np.random.default_rng(0)
    rows = pd.DataFrame(rng.normal(size=(count, 3)).round(6), columns=FEATURES)
    return rows.assign(y=(rows.a - rows.b + offset > rng.logistic(size=count)).astype(int))


def write(rows, suffix="parquet", name="data/part-{}", files=8):
    paths = [Path(f"{name.format(number)}.{suffix}") for number in range(files)]
    for path, numbers in zip(paths, np.array_split(np.arange(len(rows)), files), strict=True):
        path.parent.mkdir(parents=True, exist_ok=True)
        WRITERS[suffix](rows.iloc[numbers], path)
    return paths


def train(source="data", **settings):
    return ps.train("logistic_regression", source, workers=0, run=False, **settings)


def first_column(source):
    x = source.read_all().x
    return (x if isinstance(x, np.ndarray) else x.toarray())[:, 0]


@pytest.mark.parametrize("suffix", WRITERS)
@pytest.mark.parametrize("source", ["data", "data/day=*", "s3://data", "s3://data/*/*", "s3://data/**/part*"])
def test_shards_and_streams_have_every_row_of_a_partitioned_folder_once(suffix, source):
    rows = make_rows(400)
    for path in write(rows, suffix, "data/day={}/part-0"):
        path.with_name("_SUCCESS").write_text("{}")
    reader = DataReader(source, "y", Access.unrestricted())
    parts = [first_column(reader.open_part(number, 4).source) for number in range(4)]
    assert [*map(len, parts)] == [100, 100, 100, 100]
    np.testing.assert_allclose(np.sort(np.concatenate(parts)), np.sort(rows.a))
    np.testing.assert_allclose(np.concatenate([*map(first_column, reader.stream())]), rows.a)


def test_only_the_shard_that_has_a_damaged_row_group_reads_it():
    make_rows().to_parquet("data.parquet", row_group_size=500, write_page_checksum=True)
    with Path("data.parquet").open("r+b") as file:
        file.seek(1000)
        file.write(bytes(100))
    reader = DataReader("data.parquet")
    assert [reader.open_part(number, 4).source.rows for number in (1, 2, 3)] == [1000, 1000, 1000]
    with pytest.raises(DataError, match=r"data\.parquet: not a readable Parquet"):
        reader.open_part(0, 4)


@pytest.mark.parametrize("suffix", ["parquet", "feather", "csv.gz"])
def test_a_truncated_file_is_named(suffix):
    path = write(make_rows(), suffix)[5]
    path.write_bytes(path.read_bytes()[:-200])
    with pytest.raises(DataError, match=r"part-5\."):
        train()


def test_a_bad_cell_is_located_in_its_file():
    rows = make_rows()
    rows.loc[3730, "b"] = np.nan
    write(rows, "csv")
    with pytest.raises(DataError, match=r"part-7\.csv:232: feature 'b' is empty"):
        train()
    rows.to_parquet("data.parquet", row_group_size=100)
    with pytest.raises(DataError, match=r"data\.parquet: row 3730, counted from 0: feature 'b' is empty"):
        train("data.parquet")


@pytest.mark.parametrize("number", [0, 5])
@pytest.mark.parametrize("content", [b"", gzip.compress(b""), gzip.compress(b"a,b,c,y\n")], ids=["0", "gzip", "header"])
def test_an_empty_file_is_named(number, content):
    write(make_rows(), "csv.gz")[number].write_bytes(content)
    data = train().data
    assert data.rows == 3500
    assert [*data.notes] == [f"data: part-{number}.csv.gz is empty. Check that no rows are missing"]


def test_only_unused_columns_may_differ_between_files():
    rows = make_rows()
    last = write(rows)[-1]
    pd.read_parquet(last).assign(build="b7").to_parquet(last)
    assert train(ignore=["build"]).data.columns == train(features=FEATURES).data.columns == tuple(FEATURES)
    with pytest.raises(DataError, match=r"part-7\.parquet has the column 'build'.*ignore = \['build'\]"):
        train()
    with pytest.raises(DataError, match="there is no column 'biuld' for `ignore`"):
        train(ignore=["build", "biuld"])


@pytest.mark.parametrize(("suffix", "others"), [("csv", "7"), ("csv", None), ("parquet", None)])
def test_a_text_column_stays_text_in_shards_where_it_does_not_look_so(suffix, others):
    rows = make_rows()
    rows.insert(0, "shop", ["north" if row < 500 else others for row in range(len(rows))])
    write(rows, suffix)
    assert train(missing="mean").data.encoded[:2] == [f"shop={others or ''}", "shop=north"]


@pytest.mark.parametrize("suffix", ["parquet", "feather"])
def test_the_first_values_decide_the_kind_of_a_column_whose_type_differs_between_files(suffix):
    rows = make_rows(100).assign(shop="north", day=pd.Timestamp("2026-03-01"))
    paths = write(rows, suffix, files=4)
    WRITERS[suffix](rows[:25].assign(a=None, shop=np.nan, day=np.nan).astype({"a": "string"}), paths[0])
    WRITERS[suffix](rows[50:75].astype({"b": str, "y": str}), paths[2])
    reader = DataReader("data", "y", allow_missing=True)
    for number in range(4):
        source = reader.open_part(number, 4).source
        assert (source.rows, [*source.categories], [*source.dates], source.label_categories) == (25, [3], [4], None)


def test_partitioned_csv_files_need_no_header():
    for path in write(make_rows(400), "csv", "data/day={}/part-0"):
        pd.read_csv(path).to_csv(path, header=False, index=False)
    result = train(ignore=["day"])
    assert result.data.rows == len(result.predict("data")) == 400


def test_sparks_file_names_and_partition_values_are_understood():
    rows = make_rows(10)
    for value, uuid in ("K%C3%B6ln", "3fa8-b3fc"), ("12", "9c1e-04ad"), ("__HIVE_DEFAULT_PARTITION__", "ab12-7e7e"):
        write(rows, name=f"data/town={value}/part-00000-{uuid}.c000.snappy", files=1)
    assert open_source("data").label == "y"
    assert open_source("data").categories == {3: ["12", "Köln"]}
    write(rows, name="data/_delta_log/0.checkpoint", files=1)
    with pytest.raises(DataError, match="is a Delta Lake table"):
        open_source("data", "y")


def test_files_that_would_be_dealt_out_differently_have_another_version():
    path = write(make_rows(), "csv")[3]
    path.write_bytes(path.read_bytes().replace(b"\r", b""))
    reader = DataReader("data")
    version = data_version("data", Access())
    path.write_bytes(path.read_bytes().replace(b"\n", b"\r\n"))
    assert data_version("data", Access()) != version
    with pytest.raises(DataError, match=r"part-3\.csv was changed or removed after the job had begun"):
        reader.open_all()


@pytest.mark.parametrize("files", [1, 3, 8])
def test_full_batches_in_blocks_find_scikit_learns_model_on_sorted_files(monkeypatch, files):
    monkeypatch.setattr(shard, "MAX_FULL_BATCH_VALUES", 1)
    monkeypatch.setattr(shard, "FULL_BATCH_BLOCK_VALUES", 1)
    monkeypatch.setattr(shuffle, "WINDOW_VALUES", 1)
    rows = make_rows(8000, offset=-1).sort_values("y")
    rows = rows.assign(w=rows.c.abs(), y=rows.y.map({0: "no", 1: "yes"}))
    write(rows, files=files)
    result = train(label="y", weight="w", class_weight={"yes": 3}, standardize=False)
    expected = LogisticRegression(tol=1e-9, class_weight={"yes": 3}).fit(rows[FEATURES], rows.y, rows.w)
    np.testing.assert_allclose(result.predict_proba(rows), expected.predict_proba(rows[FEATURES]), atol=1e-4)
    assert ["Several files would be faster" in note for note in result.data.notes] == ([] if files == 8 else [True])


@pytest.mark.parametrize("standardize", [False, True])
def test_svmlight_files_count_from_0_even_if_only_one_has_that_index(standardize):
    rows = make_rows()
    rows.loc[500:, "a"] = 0
    rows.loc[:3500, "c"] = 0
    write(rows, "svm")
    x = rows[FEATURES] / rows[FEATURES].std(ddof=0) if standardize else rows[FEATURES]
    expected = LogisticRegression(tol=1e-9).fit(x, rows.y).predict_proba(x)
    np.testing.assert_allclose(train(standardize=standardize).predict_proba("data"), expected, atol=1e-3)


def test_mini_batches_learn_from_files_that_are_sorted_by_label(monkeypatch):
    monkeypatch.setattr(shuffle, "WINDOW_VALUES", 20_000)
    rows = make_rows(40_000).sort_values("y")
    write(rows)
    result = train(epochs=1)
    best = LogisticRegression().fit(rows[FEATURES], rows.y).predict_proba(rows[FEATURES])
    assert log_loss(rows.y, result.predict_proba(rows)) < log_loss(rows.y, best) + 0.002
    assert not result.data.notes


@pytest.mark.parametrize("settings", [{"local_steps": 4}, {"aggregate": "median"}])
@pytest.mark.parametrize(("order", "difference"), [([], None), (["y"], "their labels"), (["c"], "column 'c'")])
def test_methods_that_need_similar_shards_warn_of_sorted_files(settings, order, difference):
    write(make_rows().sort_values(order), files=4)
    notes = [note for note in train(epochs=1, **settings).data.notes if "differ in" in note]
    assert [f"differ in {difference}." in note for note in notes] == ([True] if difference else [])


@pytest.mark.parametrize("order", ["y", "c"])
def test_async_learns_from_sorted_files_as_well_as_sync_and_does_not_warn(order):
    rows = make_rows().sort_values(order)
    write(rows, files=4)
    in_sync, in_async = (train(epochs=1, mode=mode) for mode in ("sync", "async"))
    assert log_loss(rows.y, in_async.predict_proba(rows)) < log_loss(rows.y, in_sync.predict_proba(rows)) + 0.002
    assert not [note for note in in_async.data.notes if "differ in" in note]


def test_a_rare_class_that_fills_only_a_few_blocks_is_reported(monkeypatch):
    monkeypatch.setattr(shuffle, "WINDOW_VALUES", 200_000)
    rows = make_rows(100_000, offset=-8)
    write(rows)
    assert "sorted" not in " ".join(train(steps=1, shards=1).data.notes)
    write(rows.sort_values("y"))
    assert "sorted by the label" in train(steps=1, shards=1).data.notes[0]


@pytest.mark.parametrize("value", ["promo", "2026-03-01"])
def test_a_column_may_have_values_only_in_a_file_that_is_not_sampled(value):
    rows = make_rows()
    rows.insert(0, "rare", [value if 200 <= row < 300 else None for row in range(len(rows))])
    write(rows, "csv", "data/part-{:02}", files=20)
    divided = train(missing="mean")
    whole = train(missing="mean", shards=1)
    assert divided.data.encoded == whole.data.encoded
    np.testing.assert_allclose(divided.predict_proba("data"), whole.predict_proba("data"), atol=1e-6)


def test_a_shard_without_usable_rows_is_refused_with_its_file_and_a_remedy():
    rows = make_rows()
    write(rows.assign(y=rows.y.where(rows.index < 3000)), files=4)
    with pytest.raises(DataError, match=r"part-3\.parquet.*set shards=1"):
        train(missing="mean")
    assert train(missing="mean", shards=1).data.rows == 3000


def test_a_shard_whose_few_rows_are_repeated_causes_a_warning():
    rows = make_rows()
    write(rows.assign(y=rows.y.where(rows.index < 3002)), files=4)
    assert "only 2 of 3,002 usable rows" in " ".join(train(missing="mean", batch_size=100, epochs=1).data.notes)
    assert "usable rows" not in " ".join(train(missing="mean").data.notes)


def test_dates_in_folder_names_get_advice_that_can_be_followed():
    write(make_rows(), name="data/day=2026-03-1{}/part-0")
    (note,) = train().data.notes
    assert note.endswith("ignore = ['day']")


def test_predictions_in_blocks_are_in_the_order_of_the_files():
    rows = make_rows()
    write(rows)
    result = train()
    blocks = [*result.model.predict_blocks("data")]
    assert len(blocks) > 1
    assert np.concatenate(blocks).tolist() == result.predict(rows[FEATURES]).tolist()
