from pathlib import Path

import numpy as np
import pytest
from scipy.sparse import csr_array

from paramserver.models.loading.access import Access
from paramserver.tabular.encoding import Encoding, Standardizer
from paramserver.tabular.readers.formats import open_source, training_reader
from paramserver.tabular.readers.tables import csv_file, svmlight_file
from paramserver.tabular.shards.shard import Shard, read_shard
from paramserver.tabular.source import SharedSource, Source
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError
from paramserver.wire.job.schema import DataSection, Job
from paramserver.wire.statistics.moments import combine
from paramserver.worker.compute import GradientComputation
from paramserver.worker.data.batch_order import select_shard_rows
from tests.support.held_out import only_block

RNG = np.random.default_rng(0)
X = RNG.normal(5, 3, (31, 4))
Y = RNG.integers(0, 3, 31)
THREE = pb.DatasetStats(rows=31, features=4, classes=3)

PLAIN_DATA = DataSection(source="data")
PLAIN = Encoding(PLAIN_DATA, THREE)


def scored(job, stats, base, standardizer=None):
    return only_block(job, Encoding(job.data, stats, standardizer), Access.unrestricted(base))


def job(source, dtype="float32", **data):
    return Job.from_dict(
        {
            "task": {"use": "softmax_regression"},
            "data": {"source": source, "shards": 4, "batch_size": 3, "batch_of": "shard", **data},
            "train": {"dtype": dtype, "seed": 11},
        }
    )


@pytest.fixture(params=["mapped.npz", "packed.npz", "data.csv", "data.svm"])
def source(tmp_path, request):
    np.savez(tmp_path / "mapped.npz", x=X, y=Y)
    np.savez_compressed(tmp_path / "packed.npz", x=X, y=Y)
    np.savetxt(tmp_path / "data.csv", np.column_stack([X, Y]), delimiter=",", fmt="%.17g")
    lines = [f"{y} " + " ".join(f"{i}:{v:.17g}" for i, v in enumerate(x, 1)) for x, y in zip(X, Y, strict=True)]
    (tmp_path / "data.svm").write_text("\n".join(lines))
    return str(tmp_path / request.param)


def open_shard(work, number, base=Path()):
    return read_shard(work, training_reader(work, Access.unrestricted(base)), number)


def batch_at(shard, step):
    return shard.batch_of(shard.order.rows_of(step), step)


def dense(x):
    return x.toarray() if isinstance(x, csr_array) else x


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("standardize", [False, True])
def test_the_batches_of_all_shards_yield_every_row_preprocessed_once_per_epoch(source, dtype, standardize):
    work = job(source, dtype, standardize=standardize)
    shards = [open_shard(work, i) for i in range(4)]
    all_stats, all_moments = zip(*(shard.stats() for shard in shards), strict=True)
    assert [shard_stats.rows for shard_stats in all_stats] == [7, 8, 8, 8]
    assert {shard_stats.features for shard_stats in all_stats} == {4}
    assert max(shard_stats.classes for shard_stats in all_stats) == 3
    expected = X
    standardizer = None
    if standardize:
        standardizer = Standardizer.from_moments(combine(all_moments))
        expected = (X - X.mean(axis=0) * (not source.endswith("svm"))) / X.std(axis=0)
    stats = pb.DatasetStats(rows=31, features=4, classes=3, sparse=source.endswith("svm"))
    batches = []
    for shard in shards:
        shard.prepare(Encoding(work.data, stats, standardizer))
        batches += [batch_at(shard, step) for step in range(3, 6)]
    assert {(batch.x.dtype, batch.y.dtype) for batch in batches} == {(np.dtype(dtype), np.dtype(dtype))}
    assert {batch.classes for batch in batches} == {3}
    shown = np.vstack([np.column_stack([dense(batch.x), batch.y]) for batch in batches])
    wanted = np.column_stack([expected, Y]).astype(dtype)
    np.testing.assert_allclose(
        shown[np.argsort(shown[:, 0])],
        wanted[np.argsort(wanted[:, 0])],
        rtol=1e-6 if dtype == "float32" else 1e-12,
    )


def test_a_batch_is_bit_identical_in_every_process_and_order(source):
    first, second = open_shard(job(source), 2), open_shard(job(source), 2)
    for shard in (first, second):
        shard.prepare(PLAIN)
    later = [batch_at(second, step) for step in (8, 1, 4)]
    for step, batch in zip((8, 1, 4), later, strict=True):
        again = batch_at(first, step)
        assert dense(again.x).tobytes() == dense(batch.x).tobytes()
        assert again.y.tobytes() == batch.y.tobytes()


def test_a_task_cannot_change_the_shard(source):
    shard = open_shard(job(source, "float64", batch_size=0), 0)
    shard.prepare(PLAIN)
    batch = batch_at(shard, 0)
    for array in (batch.x.data if isinstance(batch.x, csr_array) else batch.x, batch.y):
        with pytest.raises(ValueError, match="read-only"):
            array[0] = 1


def test_a_worker_reads_nothing_of_other_shards(tmp_path):
    np.save(tmp_path / "data.npy", np.ones((8, 2)))
    work = job("data.npy", shards=2, standardize=True)
    shard = open_shard(work, 0, tmp_path)
    # The file is overwritten after opening. A memory map shows the change, but only in the rows of this shard.
    table = np.load(tmp_path / "data.npy", mmap_mode="r+")
    table[select_shard_rows(work.data, work.train.seed, 1, 8)] = np.nan
    table.flush()
    assert shard.stats()[1].mean.tolist() == [1]
    with pytest.raises(DataError):
        open_shard(work, 1, tmp_path).stats()


def rows_of(shard):
    """Return which rows of X a shard holds."""
    shard.prepare(PLAIN)
    batch = batch_at(shard, 0)
    found = [int(np.argmin(np.abs(X - row).sum(axis=1))) for row in dense(batch.x)]
    assert (batch.y == Y[found]).all()
    return found


@pytest.mark.parametrize("nbytes", [7, 300])
def test_text_is_read_in_blocks_of_any_size(source, monkeypatch, nbytes):
    # pyarrow needs a row in every block.
    monkeypatch.setattr(csv_file, "BLOCK_BYTES", max(nbytes, 150))
    monkeypatch.setattr(svmlight_file, "BLOCK_BYTES", nbytes)
    x, y = open_source(source).read(3, 30)
    np.testing.assert_allclose(dense(x), X[3:30], rtol=1e-15)
    np.testing.assert_array_equal(y, Y[3:30])


def test_more_shards_than_rows_are_refused(tmp_path):
    (tmp_path / "data.csv").write_text("1,2\n3,4\n")
    with pytest.raises(DataError, match="4 shards are more than the 2 rows"):
        open_shard(job("data.csv"), 0, tmp_path)


def test_the_test_set_is_preprocessed_like_the_training_set(tmp_path):
    np.savez(tmp_path / "test.npz", x=X[:5], y=Y[:5])
    standardizer = Standardizer(np.full(4, 2.0), np.full(4, 4.0))
    batch = scored(
        job("train.npz", test="test.npz", standardize=True),
        pb.DatasetStats(features=4, classes=3),
        tmp_path,
        standardizer,
    )
    np.testing.assert_allclose(batch.x, (X[:5] - 2) / 4, rtol=1e-6)
    assert batch.x.dtype == batch.y.dtype == np.float32
    assert batch.classes == 3


@pytest.mark.parametrize(
    ("name", "train", "test", "expected"),
    [
        ("data.csv", ",a,b,y\n0,1,2,1\n1,3,4,0\n", "b,y,id,a\n6,1,9,5\n", [0, 1]),
        ("data.svm", "1 0:1 20000:2\n0 1:3\n", "1 0:5 1:6\n", [0, 1]),
        ("data.svm", "1 0:1 20000:2\n0 1:3\n", "1 1:5 2:6\n", [1, 2]),
    ],
)
def test_the_test_set_uses_the_training_columns(tmp_path, name, train, test, expected):
    (tmp_path / name).write_text(train)
    (tmp_path / f"test-{name}").write_text(test)
    described = job(name, test=f"test-{name}", shards=1)
    shard_stats, _ = open_shard(described, 0, tmp_path).stats()
    stats = pb.DatasetStats(
        features=shard_stats.features, classes=2, columns=shard_stats.columns, label=shard_stats.label
    )
    batch = scored(described, stats, tmp_path)
    assert dense(batch.x)[0, expected].tolist() == [5, 6]
    assert batch.y.tolist() == [1]


def test_a_sparse_test_set_uses_the_training_features(tmp_path):
    (tmp_path / "test.svm").write_text("1 1:1 3:3\n0 2:2\n")
    for features in (2, 3, 6):
        batch = scored(job("train.svm", test="test.svm"), pb.DatasetStats(features=features, classes=2), tmp_path)
        assert batch.x.shape == (2, features)


@pytest.mark.parametrize(
    ("test", "label", "features", "classes", "message"),
    [
        ("", "", 4, 3, "no data.test"),
        ("gone.npz", "", 4, 3, "no such data file"),
        ("test.npz", "", 5, 3, "4 features, but training has 5"),
        ("test.npz", "", 4, 2, "training has the classes 0 to 1, but .* such as 2"),
        ("test.npy", "train_y.npy", 4, 3, "labels the training rows"),
    ],
)
def test_an_incompatible_test_set_is_refused(tmp_path, test, label, features, classes, message):
    np.savez(tmp_path / "test.npz", x=X, y=Y)
    np.save(tmp_path / "test.npy", X)
    with pytest.raises(DataError, match=message):
        scored(job("train.npz", test=test, label=label), pb.DatasetStats(features=features, classes=classes), tmp_path)


def test_the_training_label_file_is_not_used_for_the_test_set(tmp_path):
    np.savez(tmp_path / "test.npz", x=X, y=Y)
    assert (
        scored(job("x.npy", test="test.npz", label="y.npy"), pb.DatasetStats(features=4, classes=3), tmp_path).n == 31
    )


@pytest.mark.parametrize("name", ["mapped.npz", "packed.npz"])
def test_a_shard_that_is_read_again_for_its_statistics_gives_the_same_batches(tmp_path, name):
    np.savez(tmp_path / "mapped.npz", x=X, y=Y)
    np.savez_compressed(tmp_path / "packed.npz", x=X, y=Y)
    computation = GradientComputation(job(str(tmp_path / name), standardize=True), access=Access.unrestricted())
    all_stats, all_moments = zip(*map(computation.shard_stats, range(4)), strict=True)
    moments = combine(all_moments)
    computation.data.prepare(THREE, moments)
    before = computation.batch(1, 2)
    # The job restarts from scratch, as it does without a snapshot, and the server sends the same statistics again.
    assert [computation.shard_stats(shard)[0].classes for shard in range(4)] == [
        shard_stats.classes for shard_stats in all_stats
    ]
    computation.data.prepare(THREE, moments)
    after = computation.batch(1, 2)
    assert (after.x.tobytes(), after.y.tobytes()) == (before.x.tobytes(), before.y.tobytes())


def test_integer_labels_stay_exact_for_framework_modules(tmp_path):
    y = np.array([2**24 + 1, -5, 2**53 + 1, 3000] * 2)
    np.savez(tmp_path / "data.npz", x=X[:8], y=y)
    shard = open_shard(job("data.npz", shards=1, batch_size=0), 0, tmp_path)
    shard_stats, _ = shard.stats(is_for_framework=True)
    assert (shard_stats.classes, shard_stats.label_type, shard_stats.notes) == (0, "whole", [])
    shard.prepare(Encoding(PLAIN_DATA, pb.DatasetStats(rows=8, features=4, label_type="whole")))
    assert batch_at(shard, 0).whole_labels.tolist() == y.tolist()
    np.savez(tmp_path / "halves.npz", x=X[:8], y=y / 2)
    shard_stats, _ = open_shard(job("halves.npz", shards=1), 0, tmp_path).stats(is_for_framework=True)
    assert (shard_stats.classes, shard_stats.label_type) == (0, "float")


@pytest.mark.parametrize("kind", [np.asarray, csr_array])
@pytest.mark.parametrize("wrong", ["x", "y"])
def test_a_value_beyond_float32_is_refused(kind, wrong):
    x, y = np.ones((4, 2)), np.ones(4)
    (x if wrong == "x" else y)[3] = -1e39
    shard = Shard(job("data", shards=1), 0, SharedSource(Source("data", kind(x), y), 0, 1))
    with pytest.raises(DataError, match=r"the value 1e\+39, which is too large for float32"):
        shard.prepare(Encoding(PLAIN_DATA, pb.DatasetStats(rows=4, features=2, sparse=kind is csr_array)))


def test_too_many_features_to_standardise_are_refused(tmp_path):
    (tmp_path / "wide.svm").write_text("1 1:0.5 2000000:1\n0 2:1\n")
    with pytest.raises(DataError, match=r"2,000,000 features.*set standardize=False"):
        open_shard(job("wide.svm", shards=1, standardize=True), 0, tmp_path).stats()


def test_multiple_labels_per_row_reach_the_model_unchanged(tmp_path):
    both = np.column_stack([Y, Y / 2])
    np.savez(tmp_path / "two.npz", x=X, y=both)
    shard = open_shard(job("two.npz", "float64", shards=1, batch_size=0), 0, tmp_path)
    shard.prepare(Encoding(PLAIN_DATA, pb.DatasetStats()))
    np.testing.assert_array_equal(batch_at(shard, 0).y, both)
