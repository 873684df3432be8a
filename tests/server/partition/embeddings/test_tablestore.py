"""The tables of a job: gradients are added in shard order and weighted as the dense parameters' are."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from paramserver.server.engine.events import GradientHeader
from paramserver.server.partition.embeddings.row_sums import sum_by_key
from paramserver.server.partition.embeddings.tablestore import TableStore
from paramserver.server.partition.optimizers.optimizer import Array
from paramserver.server.partition.store import Store
from paramserver.server.partition.update import CHUNK_BYTES
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobError, TensorError
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.optimizer_section import OptimizerSection
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.embeddings import Table, initial_rows
from paramserver.wire.tensors.layout import Layout
from paramserver.wire.tensors.partitions import partition_of
from tests.support.oracles.scalar_optimizers import CASES, SCALAR
from tests.support.storage.tables import chunk_of, current_contents, rows_in

TABLE = Table(3, 0.5)
KEYS = np.arange(-10, 20)


def make_job(**sections: Any) -> Job:
    return Job.from_dict({"task": {"use": "m"}, "data": {"source": "d", "shards": 3}, **sections})


def header(shard: int, samples: int, version: int = 0) -> GradientHeader:
    return GradientHeader("w", shard, 1, 0, version, samples, 1.0)


def read(store: TableStore, keys: Array = KEYS) -> Array:
    return store.read(pb.PullRows(table=0), memoryview(keys.astype("<i8").tobytes()))


def store_of(job: Job, tables: TableStore) -> Store:
    """Return a store without dense parameters. It divides the tables' pushes into rounds."""
    return Store(job, BUILT_IN, Layout([], job.train.dtype), [], total_steps=9, tables=tables)


def push(store: Store, version: int, gradient: GradientHeader, keys: Array, rows: Array) -> None:
    assert store.tables is not None
    store.hold_vector(gradient.shard, store.theta)
    store.tables.hold(gradient.shard, [chunk_of({0: (keys, rows)})])
    store.apply(version, (version + 2) // 3, [gradient])


EVERY_KIND_OF_UPDATE = pytest.mark.parametrize(
    "optimizer",
    [
        {"name": "sgd"},
        {"name": "adam"},
        {"name": "ftrl"},
        {"name": "adam", "clip_norm": 0.3},
        {"name": "adamw", "groups": [{"tensors": ["t"], "learning_rate": 0.02, "weight_decay": 0.3}]},
    ],
    ids=["sgd", "adam", "ftrl", "clipped", "group"],
)


@pytest.mark.parametrize("reduce", ["mean", "sum"])
@EVERY_KIND_OF_UPDATE
def test_a_table_whose_rows_are_all_pushed_has_the_bits_of_a_dense_tensor(
    optimizer: dict[str, Any], reduce: str
) -> None:
    job = make_job(
        train={"reduce": reduce},
        optimizer={**optimizer, "schedule": "constant" if optimizer["name"] == "ftrl" else "cosine"},
    )
    tables = TableStore(job, {"t": TABLE}, total_steps=9)
    first = initial_rows(0, "t", TABLE, KEYS, np.dtype(np.float32))
    dense = Store(job, BUILT_IN, Layout([("t", first.shape)], "float32"), [first.ravel()], total_steps=9)
    rng = np.random.default_rng(0)
    for version in range(1, 9):
        shards = range(3)
        headers = [header(s, 4 + s, max(0, version - 1 - s)) for s in shards]
        for shard in reversed(shards):
            gradient = rng.standard_normal(first.shape).astype(np.float32)
            tables.hold(shard, [chunk_of({0: (KEYS, gradient)})])
            dense.hold_vector(shard, gradient.ravel())
        norm = dense.apply(version, version, headers)
        assert norm is None or norm > job.optimizer.clip_norm
        tables.apply(version, version, headers, norm)
    np.testing.assert_array_equal(read(tables), dense.layout.views(dense.theta)["t"])


@pytest.mark.parametrize("reduce", ["mean", "sum"])
@EVERY_KIND_OF_UPDATE
def test_in_async_a_table_whose_rows_are_all_pushed_follows_a_dense_tensor_after_every_push(
    optimizer: dict[str, Any], reduce: str
) -> None:
    job = make_job(
        train={"reduce": reduce, "mode": "async", "staleness_scaling": True, "dtype": "float64"},
        optimizer={**optimizer, "schedule": "constant" if optimizer["name"] == "ftrl" else "cosine"},
    )
    tables = TableStore(job, {"t": TABLE}, total_steps=9)
    store, first = store_of(job, tables), read(tables)
    dense = Store(job, BUILT_IN, Layout([("t", first.shape)], "float64"), [first.ravel()], total_steps=9)
    rng = np.random.default_rng(0)
    for version in range(1, 9):
        shard = version % 3
        late, gradient = header(shard, 4 + shard, max(0, version - 1 - 2 * shard)), rng.standard_normal(first.shape)
        push(store, version, late, KEYS, gradient.copy())
        dense.hold_vector(shard, gradient.ravel())
        dense.apply(version, (version + 2) // 3, [late])
        # Rows and dense tensors apply the factors of a push in a different order.
        np.testing.assert_allclose(read(tables), dense.layout.views(dense.theta)["t"], rtol=0, atol=1e-15)


@pytest.mark.parametrize("section", ["adam", "ftrl"])
@pytest.mark.parametrize("case", CASES)
def test_a_table_with_its_own_optimizer_follows_the_formula_with_delays_and_a_changed_rate(
    case: str, section: str
) -> None:
    own = {"learning_rate": 0.3, "weight_decay": 0.0} | CASES[case]
    is_scheduled = "ftrl" not in (case, section)
    job = make_job(
        train={"mode": "async", "staleness_scaling": True, "dtype": "float64"},
        optimizer={"name": section, "warmup_steps": 4 * is_scheduled, "groups": [{"tensors": ["t"], **own}]},
    )
    tables = TableStore(job, {"t": TABLE}, total_steps=9)
    store, first = store_of(job, tables), read(tables)[0, 0].item()
    gradients = [0.0] * 8
    for version, gradient in enumerate(np.random.default_rng(0).normal(0, 3, 3 * 8).tolist(), start=1):
        if version == 5:
            store.change_settings(job.with_changes({"learning_rate": 7.0}))
        delay = (version - 1) % 5
        push(store, version, header(0, 1, version - 1 - delay), KEYS[:1], np.full((1, 3), gradient))
        gradients[(version - 1) // 3] += gradient * min(1, 3 / (1 + delay)) / 3
    rates = [own["learning_rate"] * (min(1, step / 4) if is_scheduled else 1) for step in range(1, 9)]
    numbers = [range(1, 9)] if own["name"].startswith("adam") else []
    expected = SCALAR[own["name"]](first, OptimizerSection(**own), gradients, rates, *numbers)
    assert expected not in (0, first)
    assert read(tables)[0, 0] == pytest.approx(expected, rel=1e-12)


def test_the_server_refuses_a_group_with_an_optimizer_for_a_dense_tensor() -> None:
    job = make_job(optimizer={"groups": [{"tensors": ["*"], "name": "adam"}]})
    with pytest.raises(JobError, match="matches the dense tensor 'w'"):
        Store(job, BUILT_IN, Layout([("w", (1,))], "float32"), [np.zeros(1, np.float32)], total_steps=9)


@given(st.data(), st.sampled_from([[0, 1, 2**53 - 1], [0, 1, 2**53], [-(2**63), -1, 0, 2**63 - 1]]), st.integers(0, 99))
def test_rows_of_one_table_and_key_are_added_in_the_order_of_the_chunks(data, keys, seed):
    rng = np.random.default_rng(seed)
    tables = st.dictionaries(st.sampled_from([0, 1, 1023]), st.sets(st.sampled_from(keys), min_size=1), min_size=1)
    chunks = [
        chunk_of(
            {
                number: (
                    np.array(sorted(own)),
                    np.float32(rng.standard_normal((len(own), 2)) * 10.0 ** rng.integers(6)),
                )
                for number, own in sorted(chosen.items())
            }
        )
        for chosen in data.draw(st.lists(tables, min_size=1, max_size=5))
    ]
    expected = {}
    for number, key, row in rows_in(chunks):
        expected[number, key] = expected.get((number, key), 0) + np.float32(row)
    assert rows_in([sum_by_key(chunks)]) == [(*place, row.tolist()) for place, row in sorted(expected.items())]


def test_rows_expire_in_a_table_without_a_gradient():
    store = TableStore(make_job(server={"table_max_age": 2}), {"t": TABLE, "u": TABLE}, 99)
    for version in range(1, 20):
        store.hold(0, [chunk_of({int(version > 1): (KEYS[:1], np.ones((1, 3), np.float32))})])
        store.apply(version, version, [header(0, 1)])
    assert store.counts == {"t": 0, "u": 1}


def test_rows_without_a_gradient_are_unchanged() -> None:
    store = TableStore(make_job(), {"t": TABLE}, 9)
    before = read(store)
    store.hold(0, [chunk_of({0: (KEYS[:2], np.ones((2, 3), np.float32))})])
    store.hold(1, [])
    store.apply(1, 1, [header(0, 1), header(1, 1)])
    after = read(store)
    np.testing.assert_array_equal(after[2:], before[2:])
    np.testing.assert_allclose(after[:2], before[:2] - 0.05, rtol=1e-6)
    assert store.counts == {"t": 2}


def test_the_norm_is_that_of_the_gradient_over_all_tables() -> None:
    job = make_job(stop={"tolerance": 1e-6})
    store = TableStore(job, {"t": TABLE, "u": Table(1)}, 9)
    wide, narrow = np.full((1, 3), 2.0, np.float32), np.full((1, 1), 4.0, np.float32)
    store.hold(0, [chunk_of({0: (KEYS[:1], wide)}), chunk_of({1: (KEYS[:1], narrow)})])
    assert store.sum_up([header(0, 2)]) == [3 + 4]


def test_a_policy_switch_discards_held_row_gradients() -> None:
    store = TableStore(make_job(), {"t": TABLE}, 9)
    store.hold(0, [chunk_of({0: (KEYS, np.ones((KEYS.size, 3), np.float32))})])
    store.change_settings(make_job(train={"backup_workers": 1}), version=0)
    with pytest.raises(KeyError):
        store.apply(1, 1, [header(0, 1)])


def test_an_invalid_request_for_rows_is_refused_with_the_reason() -> None:
    store = TableStore(make_job(), {"t": TABLE, "wide": Table(65_536)}, 9)
    with pytest.raises(TensorError, match="table 2 does not exist; the job has 2"):
        store.read(pb.PullRows(table=2), memoryview(b"\0" * 8))
    with pytest.raises(TensorError, match="7 bytes of keys came"):
        store.read(pb.PullRows(table=0), memoryview(b"\0" * 7))
    most = CHUNK_BYTES // (65_536 * 4)
    assert store.read(pb.PullRows(table=1), memoryview(np.arange(most).tobytes())).nbytes == CHUNK_BYTES
    with pytest.raises(TensorError, match=f"8 for each of up to {most} keys"):
        store.read(pb.PullRows(table=1), memoryview(np.arange(most + 1).tobytes()))


def test_a_job_with_options_that_tables_do_not_support_is_refused() -> None:
    with pytest.raises(JobError, match=r"optimizer.name = 'lars.py:Lars'"):
        TableStore(make_job(optimizer={"name": "lars.py:Lars"}), {"t": TABLE}, 9)


@pytest.mark.parametrize("partitions", [2, 5])
def test_partitioned_tables_together_equal_the_table_of_one_server(partitions: int) -> None:
    job = make_job(optimizer={"name": "adam"}, server={"table_max_age": 3})
    whole, parts = TableStore(job, {"t": TABLE}, 9), [TableStore(job, {"t": TABLE}, 9) for _ in range(partitions)]
    rng = np.random.default_rng(1)
    for version in range(1, 9):
        for shard in range(3):
            keys = np.unique(rng.integers(-50, 50, 12))
            gradient = rng.standard_normal((keys.size, 3)).astype(np.float32)
            whole.hold(shard, [chunk_of({0: (keys, gradient)})])
            home = partition_of(keys, partitions)
            for number, part in enumerate(parts):
                part.hold(shard, [chunk_of({0: (keys[home == number], gradient[home == number])})])
        for store in (whole, *parts):
            store.apply(version, version, [header(s, 2) for s in range(3)])
    contents = [current_contents(part)["t"].as_rows() for part in parts]
    keys, rows, versions = (np.concatenate(columns) for columns in zip(*contents, strict=True))
    order = np.argsort(keys)
    expected = current_contents(whole)["t"].as_rows()
    np.testing.assert_array_equal(versions[np.argsort(keys)], expected.versions)
    np.testing.assert_array_equal(keys[order], expected[0])
    np.testing.assert_array_equal(rows[order], expected[1])
