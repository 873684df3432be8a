"""Rows and examples are assigned to shards at random."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from hypothesis import given
from hypothesis import strategies as st
from scipy.sparse import csr_array

from paramserver.models.array_examples import ArrayExamples
from paramserver.models.files import data_file
from paramserver.models.loading.access import Access
from paramserver.tabular.encoding import Encoding
from paramserver.tabular.readers.formats import training_reader
from paramserver.tabular.readers.tables import arrow_files
from paramserver.tabular.shards.shard import Shard, read_shard
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError
from paramserver.wire.job.schema import DataSection, Job
from paramserver.worker.data.batch_order import select_shard_rows, shard_range, split_rows
from paramserver.worker.data.examples import ExampleShard
from tests.support.oracles.shard_rows import rows_of_shard


def rows_of_shards(seed: int = 0, **data: Any) -> list[list[int]]:
    data = {"source": "any", "shards": 4, **data}
    job = Job.from_dict({"task": {"use": "any"}, "data": data, "train": {"steps": 1, "seed": seed}})
    examples = ArrayExamples(np.zeros(1000), np.zeros(1000))
    return [ExampleShard(job, shard, examples).batch_of(slice(None), 0).x.tolist() for shard in range(4)]


@pytest.mark.parametrize(("weights", "sizes"), [([], [250] * 4), ([1, 2, 3, 4], [100, 200, 300, 400])])
def test_every_example_is_in_one_shard_and_each_shard_has_both_halves(weights: list[int], sizes: list[int]) -> None:
    shards = rows_of_shards(shard_weights=weights)
    assert [*map(len, shards)] == sizes
    assert sorted(row for shard in shards for row in shard) == [*range(1000)]
    assert all(0.35 < np.mean(np.array(shard) < 500) < 0.65 for shard in shards)


def test_the_seed_decides_the_shards() -> None:
    first, other, again = map(rows_of_shards, (1, 2, 1))
    assert first == again != other


def test_each_site_divides_its_examples_among_its_own_shards() -> None:
    shards = rows_of_shards(sites=2)
    assert sorted(shards[0] + shards[1]) == sorted(shards[2] + shards[3]) == [*range(1000)]


def test_no_row_of_a_site_is_in_two_of_training_validation_and_test() -> None:
    data = DataSection(source="any", sites=2, shards=4, test=0.1, validation=0.25)
    parts = split_rows(data, 0, 1000)
    assert {key: len(rows) for key, rows in parts.items()} == {"test": 100, "validation": 250, "source": 650}
    training = [row for shard in rows_of_shards(sites=2, test=0.1, validation=0.25)[:2] for row in shard]
    assert sorted([*training, *parts["test"], *parts["validation"]]) == [*range(1000)]
    assert 0.35 < np.mean(parts["test"] < 500) < 0.65


def test_a_site_with_too_few_rows_says_what_helps() -> None:
    with pytest.raises(DataError, match="3 rows for training, but each of its 4 shards needs one: set shards=6"):
        select_shard_rows(DataSection(source="any", sites=2, shards=8), 0, 5, 3)
    with pytest.raises(DataError, match="2 rows, which are too few to hold out some as test and validation data"):
        split_rows(DataSection(source="any", sites=2, test=0.1, validation=0.1), 0, 2)


@pytest.mark.long
@given(rows=st.integers(6, 20_000), shards=st.integers(1, 6), seed=st.integers(0, 2**32 - 1))
def test_the_shards_are_those_of_the_specification(rows: int, shards: int, seed: int) -> None:
    found = [
        select_shard_rows(DataSection(source="any", shards=shards), seed, each, rows).tolist() for each in range(shards)
    ]
    assert found == [rows_of_shard(rows, shards, shard, seed) for shard in range(shards)]
    assert sorted(row for shard in found for row in shard) == [*range(rows)]


def test_a_shard_of_large_data_has_few_ranges_from_all_over_the_data() -> None:
    rows = select_shard_rows(DataSection(source="any", shards=8), 0, 3, 10_000_001)
    assert (np.diff(rows) > 1).sum() <= 1025
    np.testing.assert_allclose(np.bincount(rows // 1_000_001) / len(rows), 0.1, atol=0.03)


#: Enough rows for blocks of two rows in two shards.
ROWS = 2101
FUNCTION = """
import numpy as np
def load():
    return np.load(__file__.replace("rows.py", "data.npy"))
"""
SOURCES = ["data.npy", "data.csv", "data.parquet", "data.feather", "data.svm", "rows.py:load"]


@pytest.fixture(params=["small", "cached"])
def table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Any:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(arrow_files, "BLOCK_ROWS", 300)
    if request.param == "cached":
        monkeypatch.setattr(data_file, "LARGE_BYTES", 0)
    return np.column_stack([np.arange(ROWS) + 0.5, np.ones(ROWS), np.arange(ROWS) // 1000])


def shard_of(table: Any, folder: Path, source: str, shard: int) -> tuple[Job, Shard]:
    frame = pd.DataFrame(table, columns=["a", "b", "y"])
    np.save(folder / "data.npy", table)
    frame.to_csv(folder / "data.csv", index=False)
    # A large file with several row groups would be dealt out in pieces.
    frame.to_parquet(folder / "data.parquet", row_group_size=500 if data_file.LARGE_BYTES else ROWS)
    frame.to_feather(folder / "data.feather", chunksize=500)
    (folder / "data.svm").write_text("".join(f"{y} 1:{a} 2:{b}\n" for a, b, y in table))
    (folder / "rows.py").write_text(FUNCTION)
    data = {"source": source, "shards": 2, "batch_size": 100}
    job = Job.from_dict({"task": {"use": "any"}, "data": data, "train": {"seed": 7}})
    return job, read_shard(job, training_reader(job, Access.unrestricted(folder)), shard)


@pytest.mark.parametrize("source", SOURCES)
def test_every_kind_of_source_gives_a_shard_the_same_rows(table: Any, tmp_path: Path, source: str) -> None:
    job, shard = shard_of(table, tmp_path, source, 1)
    shard.prepare(Encoding(job.data, pb.DatasetStats(rows=ROWS, features=2)))
    batch = shard.batch_of(np.arange(shard.rows), 0)
    x = batch.x.toarray() if isinstance(batch.x, csr_array) else batch.x
    np.testing.assert_array_equal(np.column_stack([x, batch.y]), table[rows_of_shard(ROWS, 2, 1, seed=7)])


@pytest.mark.exhaustive
@pytest.mark.parametrize("source", [source for source in SOURCES if source != "data.svm"])
def test_an_error_names_the_row_of_the_source(table: Any, tmp_path: Path, source: str) -> None:
    row = rows_of_shard(ROWS, 2, 1, seed=7)[900]
    table[row, 1] = np.nan
    place = f"data.csv:{row + 2}:" if source == "data.csv" else f"row {row}, counted from 0:"
    with pytest.raises(DataError, match=place):
        shard_of(table, tmp_path, source, 1)


counts = st.integers(1, 60)


@given(rows=counts, shards=counts)
def test_shards_cut_all_rows_into_contiguous_parts_of_nearly_equal_size(rows, shards):
    if shards > rows:
        with pytest.raises(DataError, match=f"{shards} shards are more than the {rows} rows"):
            shard_range(rows, shards, 0)
        return
    ranges = [shard_range(rows, shards, shard) for shard in range(shards)]
    assert [row for start, stop in ranges for row in range(start, stop)] == list(range(rows))
    sizes = {stop - start for start, stop in ranges}
    assert min(sizes) >= 1
    assert max(sizes) - min(sizes) <= 1


@given(rows=st.integers(1, 10_000), weights=st.lists(st.floats(0.001, 1e6), min_size=1, max_size=20))
def test_weighted_shards_cut_all_rows_into_contiguous_parts_of_these_proportions(rows, weights):
    exact = np.array(weights) / sum(weights) * rows
    ranges = []
    for shard in range(len(weights)):
        try:
            ranges.append(shard_range(rows, len(weights), shard, weights))
        except DataError as error:
            # A worker reports an empty shard, even if the other shards have rows.
            assert "every shard needs a row" in str(error)  # noqa: PT017
            assert exact[shard] < 1 + 1e-6 or len(weights) > rows
            return
    assert [row for start, stop in ranges for row in range(start, stop)] == list(range(rows))
    np.testing.assert_allclose([stop - start for start, stop in ranges], exact, atol=1 + 1e-6)


def test_equal_weights_give_the_same_shards_as_no_weights():
    for shard in range(7):
        assert shard_range(100, 7, shard, [0.3] * 7) == shard_range(100, 7, shard)


@pytest.mark.parametrize("shard", [-1, 4])
def test_a_shard_outside_the_job_is_refused(shard):
    with pytest.raises(DataError, match="shards 0 to 3"):
        shard_range(100, 4, shard)
