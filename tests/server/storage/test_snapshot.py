"""Which parts of a snapshot a server copies or keeps in memory."""

from __future__ import annotations

import gc
import hashlib
import time
import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np

from paramserver.server.controller.controller import Controller
from paramserver.server.controller.history import History
from paramserver.server.engine.engine import Engine
from paramserver.server.partition.embeddings.tablestore import TableStore
from paramserver.server.partition.store import Store
from paramserver.server.storage.snapshot import brief_parameters
from paramserver.snapshots.parameters import Contents, Parameters
from paramserver.snapshots.snapshot import Snapshot, parse
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.methods import BUILT_IN, load_nothing
from paramserver.wire.statistics.moments import Moments
from paramserver.wire.tensors.embeddings import Table
from paramserver.wire.tensors.layout import Layout
from tests.support.jobs import make_job
from tests.support.server.in_process import Training, at_once, read_snapshots
from tests.support.storage.wal import job


def test_a_restored_job_does_not_keep_the_bytes_of_the_snapshot_in_memory() -> None:
    """Otherwise the file's θ would stay beside the live one until the job ends."""
    submitted = job(optimizer__name="sgd", optimizer__momentum=0.9, server__durability="snapshot")
    table, rows = Table(2), np.ones((3, 2), np.float32)
    tables = TableStore(submitted, {"t": table}, 100)
    keys = np.arange(3)
    of_round = Contents(table, keys, rows, {"round_total": rows}, None)
    tables.restore({"t": Contents(table, keys, rows, {"velocity": rows}, None)}, {"t": of_round})
    store = Store(submitted, BUILT_IN, Layout([("w", (5,))], "float32"), [np.ones(5, np.float32)], 100, tables)
    store.keep_best(1)
    engine = Engine(submitted, BUILT_IN)
    engine.phase, engine.train_started = "train", 0.0
    saved = Snapshot(
        "j",
        submitted,
        engine.state(1.0),
        brief_parameters(store),
        pb.DatasetStats(rows=3, features=2),
        Moments(3, np.ones(2), np.ones(2)),
        History().columns(),
    )
    data = bytearray(b"".join(saved.pieces("")))
    controller = Controller(parse(memoryview(data)), {}, time.monotonic, 0, load=load_nothing)
    controller.partition.load_tables()
    gc.collect()
    # Python refuses to resize bytes that an array still refers to.
    data.clear()
    restored: Any = controller.store
    assert restored.optimizer_state["velocity"].tolist() == [0.0] * 5
    assert restored.best.theta.tolist() == [1.0] * 5
    assert restored.best.tables["t"].rows.tolist() == rows.tolist()
    assert controller.statistics.moments is not None
    assert controller.statistics.moments.mean.tolist() == [1.0, 1.0]


def test_a_snapshot_copies_theta_only_if_an_update_can_follow() -> None:
    training = Training(make_job(train={"steps": 3}, optimizer={"name": "adam"}))
    shared: dict[bool, set[bool]] = {False: set(), True: set()}

    def compare(_training: object) -> None:
        controller = training.controller
        if controller.store is not None and (saved := controller.snapshot().parameters) is not None:
            live = [controller.store.theta, *controller.store.optimizer_state.values()]
            shared[controller.engine.ended].update(
                map(np.shares_memory, live, [saved.theta, *saved.optimizer_state.values()])
            )

    training.on_message = compare
    training.finish(at_once)
    assert shared == {False: {False}, True: {True}}


def test_reading_a_snapshot_takes_twice_its_size(tmp_path: Path) -> None:
    layout = Layout([("w", (10**6,)), ("b", (1,))], (submitted := make_job()).train.dtype)
    data = b"".join(
        Snapshot("j", submitted, None, Parameters(layout, np.ones(layout.size, layout.dtype), {})).pieces("")
    )
    (tmp_path / f"0000000001-00000000-{hashlib.sha256(data).hexdigest()}.safetensors").write_bytes(data)
    tracemalloc.start()
    try:
        assert read_snapshots(tmp_path)
        assert tracemalloc.get_traced_memory()[1] < 2.2 * len(data)
    finally:
        tracemalloc.stop()
