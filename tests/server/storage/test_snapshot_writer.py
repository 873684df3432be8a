"""What counts as a change since the last snapshot."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.server.engine.engine import Engine
from paramserver.server.partition.embeddings.eviction import EvictionLimits
from paramserver.server.partition.embeddings.undo_log import UndoFile
from paramserver.server.storage.snapshot_writer import SnapshotWriter
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.snapshots.engine_state import ShardRecord
from paramserver.snapshots.parameters import Parameters
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.errors import Unreachable
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.states import Phase
from paramserver.wire.tensors.layout import Layout
from tests.support.storage.wal import job, opened
from tests.support.workloads.modelled_table import ModelledTable


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[StateDirectory]:
    with opened(tmp_path / "state") as directory:
        yield directory


def snapshot(model: ModelledTable | None = None, **state: Any) -> Snapshot:
    engine = Engine(job(), BUILT_IN)
    engine.phase, engine.train_started = Phase.TRAIN, 0.0
    saved = engine.state(1.0)
    assert saved is not None
    tables = {} if model is None else {"t": model.table.view(UndoFile(None, 1, 0))}
    parameters = Parameters(Layout([("w", (2,))], "float32"), np.ones(2, np.float32), {}, tables)
    return Snapshot("job", job(), saved.model_copy(update=state), parameters)


def save(writer: SnapshotWriter, snapshot: Snapshot) -> Path:
    return writer.save(snapshot, None, writer.write_pending(snapshot, lambda: False)).file


def test_elapsed_time_is_no_change(directory: StateDirectory) -> None:
    writer = SnapshotWriter(directory)
    assert save(writer, snapshot(elapsed_s=1.0)) == save(writer, snapshot(elapsed_s=2.0))


@pytest.mark.parametrize(
    "changed",
    [
        snapshot(version=1),
        snapshot(phase=Phase.STOPPED),
        snapshot(warnings={"diverged": "the loss has grown"}),
        snapshot(shards=(ShardRecord(clock=1, rows=0, loss=0.0, samples=0, missed=0),) * 3),
        snapshot(total_steps=100),
        replace(snapshot(), changes={"learning_rate": 0.5}),
    ],
    ids=["version", "phase", "warnings", "clocks", "length", "settings"],
)
def test_any_other_change_is_written(directory: StateDirectory, changed: Snapshot) -> None:
    writer = SnapshotWriter(directory)
    assert save(writer, snapshot()) != save(writer, changed)


def test_rows_that_change_without_a_version_are_written(directory: StateDirectory) -> None:
    writer, model = SnapshotWriter(directory), ModelledTable()
    model.table.change_limits(EvictionLimits(100, 0), 0)
    model.update()
    first = save(writer, snapshot(model))
    assert save(writer, snapshot(model)) == first
    # The limits end as they began, but the rows have lost their ages.
    model.table.change_limits(EvictionLimits(0, 0), 7)
    model.table.change_limits(EvictionLimits(100, 0), 7)
    assert save(writer, snapshot(model)) != first


def test_a_snapshot_that_has_failed_or_was_discarded_does_not_count(directory: StateDirectory) -> None:
    writer = SnapshotWriter(directory)
    save(writer, snapshot())
    with pytest.raises(Unreachable):
        writer.write_pending(snapshot(version=1), lambda: True)
    writer.write_pending(snapshot(version=1), lambda: False)
    directory.snapshots.discard_pending()
    save(writer, snapshot(version=1))
    assert directory.snapshots.newest_version == 1


def test_a_snapshot_that_a_fallback_has_skipped_does_not_count(directory: StateDirectory) -> None:
    writer = SnapshotWriter(directory)
    save(writer, snapshot())
    save(writer, snapshot(version=1))
    directory.restorable.skip_after(0)
    save(writer, snapshot(version=1))
    assert directory.snapshots.newest_version == 1


def test_a_snapshot_does_not_count_if_a_restart_would_prefer_another_file(directory: StateDirectory) -> None:
    writer = SnapshotWriter(directory)
    other = save(writer, snapshot())
    first = save(writer, snapshot(version=1))
    stray = shutil.copy(other, other.with_name(f"9{other.name[1:]}"))
    assert save(writer, snapshot(version=1)) != first
    assert not stray.exists()
