"""A hand-written snapshot, and checks of a state directory."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest

from paramserver.server.storage.state_directory import StateDirectory
from paramserver.snapshots.engine_state import EngineState, ShardRecord
from paramserver.snapshots.parameters import Parameters
from paramserver.snapshots.snapshot import Snapshot
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import StateError
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import Phase
from paramserver.wire.statistics.moments import Moments
from paramserver.wire.tensors.layout import Array, Layout

JOB = Job.from_dict({"task": {"use": "t"}, "data": {"source": "d", "shards": 2}})


def snapshot(version: int = 7, job_id: str = "j", job: Job = JOB, scale: float = 1.0) -> Snapshot:
    layout = Layout([("w", (2, 3)), ("empty", (0,)), ("b", ())], "float32")
    theta = np.arange(layout.size, dtype="<f4") * scale + version
    engine = EngineState(
        phase=Phase.TRAIN,
        reason="",
        version=version,
        shards=(
            ShardRecord(clock=version, rows=10, loss=0.1, samples=4, missed=0),
            ShardRecord(clock=version, rows=11, loss=math.nan, samples=0, missed=2),
        ),
        total_steps=100,
        finished_steps=version,
        samples=77,
        loss=math.inf,
        elapsed_s=1.25,
        staleness={0: 5, 3: 1},
        flat_losses=2,
        small_gradients=1,
    )
    history: dict[str, Array] = {
        "step": np.arange(version, dtype="<u8"),
        "loss": np.linspace(0, 1, version),
    }
    return Snapshot(
        job_id,
        job,
        engine,
        Parameters(layout, theta, {"mean": theta * 2, "square": theta * 3}),
        pb.DatasetStats(rows=21, features=2, classes=3),
        Moments(21, np.array([0.5, 1.5]), np.array([2.0, 3.0])),
        history,
    )


@contextmanager
def opened(path: Path) -> Iterator[StateDirectory]:
    directory = StateDirectory(path)
    yield directory
    directory.close()


def listing(path: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in path.iterdir() if file.is_file()}


def refused_untouched(path: Path, message: str) -> None:
    before = listing(path)
    with pytest.raises(StateError, match=message):
        StateDirectory(path)
    assert listing(path) == before
