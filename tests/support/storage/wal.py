"""Trainings with a write-ahead log, and the directories that their crashes leave."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver.server.storage.wal as log_module
from paramserver.models.loading.access import Access
from paramserver.server.jobs.durability.checkpointer import Checkpointer
from paramserver.server.jobs.durability.recovery import replay_log
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.server.storage.wal import WriteAheadLog
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.errors import Unreachable
from paramserver.wire.job.methods import load_nothing
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import Phase
from tests.support.server.in_process import Training, at_once

SHARDS, STEPS = 3, 8


def rows() -> tuple[Any, Any]:
    chance = np.random.default_rng(0)
    x = chance.normal(size=(24, 2))
    return x, x @ [1.0, -2.0] + 0.5


def job(**changes: Any) -> Job:
    tables: dict[str, dict[str, Any]] = {
        "task": {"use": "linear_regression"},
        "data": {"source": f"{__name__}:rows", "shards": SHARDS, "batch_size": 2, "batch_of": "shard"},
        "train": {"mode": "async", "steps": STEPS},
        "optimizer": {"name": "adam", "learning_rate": 0.1},
        "server": {"durability": "log", "snapshot_every_s": 3600.0},
    }
    for path, value in changes.items():
        section, key = path.split("__")
        tables[section][key] = value
    return Job.from_dict(tables)


def state_of(snapshot: Snapshot | None) -> dict[str, Any]:
    """Return the content of a snapshot in a comparable form, without the times, which differ in a replay."""
    assert snapshot is not None
    assert snapshot.parameters is not None
    assert snapshot.engine is not None
    history = {name: column.tobytes() for name, column in (snapshot.history or {}).items()}
    # The last version has two states: before and after its loss is scored. The log ends with the first.
    is_scored = snapshot.engine.final_loss is not None
    unscored = {"phase": Phase.TRAIN, "final_loss": None, "constant_loss": 0.0} if is_scored else {}
    return {
        "engine": repr(snapshot.engine.model_copy(update={"elapsed_s": 0.0, **unscored})),
        "theta": snapshot.parameters.theta.tobytes(),
        "optimizer": {name: array.tobytes() for name, array in snapshot.parameters.optimizer_state.items()},
        "history": history,
        "changes": snapshot.changes,
    }


class Logged(Training):
    """A training whose run is kept in a state directory; `states` is what it was at every version."""

    def __init__(self, folder: Path, job: Job) -> None:
        self.states: dict[int, dict[str, Any]] = {}
        self.folder = folder
        super().__init__(job, Access.unrestricted(Path.cwd()), on_message=lambda _: self.look())

    def look(self) -> None:
        self.checkpointer.save_if_due()
        if self.controller.store is not None:
            self.states[self.controller.store.version] = state_of(self.controller.snapshot())

    async def train(self, *computes: Any) -> None:
        directory = StateDirectory(self.folder)
        directory.snapshots.save(Snapshot("job", self.controller.job))
        self.controller.wal = self.log = WriteAheadLog(self.controller, directory)
        self.checkpointer = Checkpointer(self.controller, directory)
        try:
            await super().train(*computes)
            await self.ended()
        finally:
            await self.checkpointer.save_last(Unreachable("the test has ended"))
            await self.checkpointer.drop()
            directory.close()

    async def ended(self) -> None:
        """Finish the pending work before everything is closed."""
        await self.checkpointer.until_idle()


@contextmanager
def opened(folder: Path) -> Iterator[StateDirectory]:
    directory = StateDirectory(folder)
    yield directory
    directory.close()


def recovered(folder: Path) -> Snapshot:
    with opened(folder) as directory:
        found = directory.pop_newest()
        assert found is not None
        return replay_log(directory, found, load_nothing)


def copy_at_once(folder: Path, copy: Path) -> None:
    """Copy a directory as it was at one moment, although threads are writing to it."""

    def listing() -> list[tuple[str, int]]:
        return sorted((file.name, file.stat().st_size) for file in folder.iterdir())

    while True:
        with suppress(FileNotFoundError, shutil.Error):
            before = listing()
            shutil.copytree(folder, copy)
            if listing() == before:
                return
        shutil.rmtree(copy, ignore_errors=True)


class Crashing(Logged):
    """Keeps copies of the directory as a crash would leave it, each with the version that was durable then."""

    def __init__(self, folder: Path, job: Job, snapshot_at: int = 0) -> None:
        super().__init__(folder, job)
        self.crashes: list[tuple[Path, int]] = []
        self._snapshot_at = snapshot_at

    def look(self) -> None:
        super().look()
        if self._snapshot_at and self.controller.engine.version == self._snapshot_at:
            self._snapshot_at = 0
            self.checkpointer._start_snapshot()
        # The durable version only grows, so the later copy must contain at least this one.
        safe = self.log.durable
        copy = self.folder.with_name(f"crash-{len(self.crashes)}")
        copy_at_once(self.folder, copy)
        self.crashes.append((copy, safe))


def kept(tmp_path: Path, count: int = 9, snapshot_at: int = 4) -> tuple[Path, dict[int, dict[str, Any]], int]:
    """Return a directory in which `count` gradients are durable, the states, and `count`."""
    training = Crashing(tmp_path / "state", job(optimizer__name="sgd"), snapshot_at)
    with pytest.MonkeyPatch.context() as patch:
        # On a slow disk, the job would otherwise end before anything is durable.
        patch.setattr(log_module, "MAX_LAG_VERSIONS", 0)
        training.finish(at_once)
    folder = next(copy for copy, safe in training.crashes if safe >= count)
    safe = next(safe for copy, safe in training.crashes if copy == folder)
    return folder, training.states, safe


def logs(folder: Path) -> list[Path]:
    return sorted(folder.glob("*.log"))
