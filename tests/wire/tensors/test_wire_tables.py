"""Keys, partitions and initial rows, compared with the documented formulas."""

from __future__ import annotations

import hashlib
import struct
import tracemalloc
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from paramserver.wire.errors import JobError, RequestError, TensorError
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.embeddings import (
    MAX_DIM,
    Table,
    check_job,
    check_tables,
    initial_rows,
    mix,
    read_keys,
    tables_from_proto,
    tables_to_proto,
)
from paramserver.wire.tensors.partitions import partition_of

KEYS = st.integers(-(2**63), 2**63 - 1)
MASK = 2**64 - 1


def mixed(word: int) -> int:
    """The finalizer in unbounded integers."""
    word = (word ^ (word >> 30)) * 0xBF58476D1CE4E5B9 & MASK
    word = (word ^ (word >> 27)) * 0x94D049BB133111EB & MASK
    return word ^ (word >> 31)


@given(KEYS)
def test_mix_is_the_published_finalizer(key: int) -> None:
    assert int(mix(np.array([key], np.int64).view(np.uint64))[0]) == mixed(key & MASK)


@given(st.lists(KEYS, min_size=1, max_size=20), st.integers(1, 64))
def test_the_partition_of_a_key_does_not_depend_on_other_keys(keys: list[int], partitions: int) -> None:
    found = partition_of(np.array(keys, np.int64), partitions)
    assert found.tolist() == [(mixed(key & MASK) >> 32) * partitions >> 32 for key in keys]


@given(st.integers(0, 2**32 - 1), st.lists(KEYS, min_size=1, max_size=9), st.sampled_from(["float32", "float64"]))
def test_an_initial_row_is_a_function_of_seed_table_key_and_column(seed: int, keys: list[int], dtype: str) -> None:
    table = Table(3, 0.25)
    rows = initial_rows(seed, "emb", table, np.array(keys, np.int64), np.dtype(dtype))
    (own,) = struct.unpack("<Q", hashlib.blake2b(f"{seed}/emb".encode(), digest_size=8).digest())
    for key, row in zip(keys, rows, strict=True):
        first = mixed((key & MASK) ^ own)
        words = [mixed(first + column * 0x9E3779B97F4A7C15 & MASK) for column in (1, 2, 3)]
        expected = [((word >> 11) / 2**52 - 1) * 0.25 for word in words]
        assert row.tolist() == np.array(expected).astype(dtype).tolist()


@pytest.mark.parametrize("table", [Table(1, 0.1), Table(50, 0.3, memory=7), Table(20_000, 1e-3)], ids=str)
def test_many_initial_rows_equal_single_ones_and_need_little_memory(table: Table) -> None:
    keys = np.arange(4_000_000 // table.dim)
    dtype = np.dtype(np.float32)
    tracemalloc.start()
    rows = initial_rows(3, "emb", table, keys, dtype)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 1.1 * rows.nbytes + 3 * keys.nbytes
    for key in [*keys[:: 1 + keys.size // 100], keys[-1]]:
        assert rows[key].tolist() == initial_rows(3, "emb", table, np.array([key]), dtype)[0].tolist()
    assert not rows[:, table.dim - table.memory :].any()


@pytest.mark.parametrize(("dim", "scale"), [(0, 0.0), (MAX_DIM + 1, 0.0), (1.0, 0.0), (1, -1.0), (1, float("nan"))])
def test_a_table_out_of_bounds_is_refused(dim: Any, scale: float) -> None:
    with pytest.raises(RequestError, match="a table has"):
        Table(dim, scale)


def test_table_definitions_survive_serialization() -> None:
    tables = {"w": Table(1), "v": Table(8, 0.01)}
    assert tables_from_proto(tables_to_proto(tables), ["b"]) == tables


def test_names_must_differ_from_each_other_and_from_tensors() -> None:
    for names, tensors in ((["w"], ["w"]), (["w"], ["w.rows"]), (["w", "w.keys"], []), ([""], []), (["x" * 257], [])):
        with pytest.raises(RequestError, match="name"):
            check_tables({name: Table(1) for name in names}, tensors)
    with pytest.raises(TensorError, match="2 tables have 1 names"):
        tables_from_proto(2 * tables_to_proto({"w": Table(1)}), [])


@pytest.mark.parametrize(
    ("section", "options", "named"),
    [
        ("train", {"local_steps": 2}, "train.local_steps"),
        ("train", {"aggregate": "median"}, "train.aggregate"),
        ("train", {"refuse_norm": 1.0}, "train.refuse_norm"),
        ("wire", {"push": "top_k.py:TopK"}, "wire.push"),
        ("server", {"durability": "log"}, "server.durability"),
        ("optimizer", {"name": "lamb.py:Lamb"}, "optimizer.name"),
    ],
)
def test_options_that_tables_do_not_support_are_named(section: str, options: dict[str, Any], named: str) -> None:
    base = {"task": {"use": "m"}, "data": {"source": "d"}}
    check_job(Job.from_dict(base), ["w"])
    with pytest.raises(JobError, match=rf"^{named} = ([^:,]+|'\S+') cannot be combined with a model"):
        check_job(Job.from_dict(base | {section: options}), ["w"])


def test_groups_may_average_tensors_but_no_tables() -> None:
    base = {"task": {"use": "m"}, "data": {"source": "d"}}
    averaged = {"tensors": ["*.mean", "users.*"], "average": True}
    job = Job.from_dict(base | {"optimizer": {"groups": [averaged]}})
    check_job(job, ["films.table"])
    with pytest.raises(JobError, match=r"matches 'users\.table', but the rows of a table cannot be averaged"):
        check_job(job, ["films.table", "users.table"])
    followed = Job.from_dict(base | {"optimizer": {"groups": [{"tensors": ["users.table"]}, averaged]}})
    check_job(followed, ["films.table", "users.table"])
    train = {"mode": "async", "local_steps": 2, "local_update": "difference", "local_learning_rate": 1.0}
    with pytest.raises(JobError, match="average = true, together with local steps in mode 'async', cannot be"):
        check_job(Job.from_dict(base | {"train": train, "optimizer": {"groups": [averaged]}}), ["films.table"])


def test_keys_must_be_ascending_and_match_their_payload() -> None:
    payload = memoryview(np.array([-5, 0, 7], "<i8").tobytes())
    assert read_keys(payload, 3).tolist() == [-5, 0, 7]
    for wrong, count in ((payload, 4), (payload, 0), (memoryview(b""), 1)):
        with pytest.raises(TensorError, match="bytes cannot hold"):
            read_keys(wrong, count)
    for keys in ([1, 1], [2, 1], [2**63 - 1, -(2**63)]):
        with pytest.raises(TensorError, match="must be strictly ascending"):
            read_keys(memoryview(np.array(keys, "<i8").tobytes()), 2)
