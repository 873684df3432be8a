"""What happens to the tables of a job when the next job loads its own."""

from __future__ import annotations

import weakref

import numpy as np
import pytest

from paramserver.server.partition.embeddings import memory
from paramserver.server.partition.embeddings.tablestore import TableStore
from paramserver.server.partition.partition import Partition
from paramserver.server.partition.store import Store
from paramserver.snapshots.parameters import Contents, TableVersion
from paramserver.wire.errors import Unreachable
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.embeddings import Table
from paramserver.wire.tensors.layout import Layout
from tests.support.storage.tables import contents_of

JOB = Job.from_dict(
    {"task": {"use": "linear_regression"}, "data": {"source": "builtin:linear"}, "optimizer": {"name": "sgd"}}
)


def contents(value: float) -> Contents:
    return Contents(Table(2), np.arange(3), np.full((3, 2), value, np.float32), {}, None)


def load(source: TableVersion, replaced: Partition | None = None) -> tuple[Partition, Store]:
    tables = TableStore(JOB, {"t": source.table}, 100)
    tables.restore({"t": source})
    partition = Partition(0, JOB, BUILT_IN, {})
    partition.store = Store(JOB, BUILT_IN, Layout([("w", (5,))], "float32"), [np.ones(5, np.float32)], 100, tables)
    partition.load_tables(replaced)
    return partition, partition.store


def test_a_reader_keeps_the_old_tables_until_it_ends() -> None:
    old, store = load(contents(1))
    view = store.table_views()["t"]
    rows = weakref.ref(vars(view)["_rows"])
    load(contents(2), old)
    assert contents_of(view).rows.tolist() == contents(1).rows.tolist()
    del view
    assert rows() is None


def test_a_reader_fails_if_the_next_job_needs_the_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    old, store = load(contents(1))
    view = store.table_views()["t"]
    monkeypatch.setattr(memory, "available_bytes", lambda: memory.RESERVE_BYTES)
    load(contents(2), old)
    with pytest.raises(Unreachable, match="has replaced"):
        contents_of(view)


def test_the_best_version_of_the_previous_job_stops_saving_rows() -> None:
    old, store = load(contents(1))
    store.keep_best(0)
    best = weakref.ref(store.frozen(best=True).tables["t"])
    load(store.table_views()["t"], old)
    assert best() is None
    with pytest.raises(Unreachable, match="has replaced"):
        store.frozen(best=True)
