"""A job never silently restarts from the beginning if later progress was saved or acknowledged."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.errors import StateError
from paramserver.worker.exchange.gradient import Gradient
from tests.support.server.in_process import at_once
from tests.support.storage.disk_faults import flip
from tests.support.storage.state_directory import JOB, listing, opened, snapshot
from tests.support.storage.wal import Crashing, Logged, copy_at_once, job, logs, recovered, state_of


@pytest.fixture(autouse=True)
def _wait_for_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a slow disk, a job would otherwise end before any of its gradients is durable."""
    monkeypatch.setattr("paramserver.server.storage.wal.MAX_LAG_VERSIONS", 0)


def killed_early(tmp_path: Path) -> Path:
    """Return the directory of a server that was killed before the second snapshot with parameters."""
    training = Crashing(tmp_path / "state", job())
    training.finish(at_once)
    return next(copy for copy, safe in training.crashes if safe >= 5)


def refuses(folder: Path, *words: str) -> None:
    before = listing(folder)
    with pytest.raises(StateError, match="nothing was deleted") as caught:
        recovered(folder)
    assert all(word in str(caught.value) for word in words)
    assert listing(folder) == before


def test_acknowledged_gradients_are_not_lost_with_the_first_snapshot(tmp_path: Path) -> None:
    folder = killed_early(tmp_path)
    newest = max(folder.glob("*.safetensors"))
    flip(newest)
    [record] = folder.glob("newest-*")
    refuses(folder, f"snapshot {newest} is damaged", "acknowledged gradients up to version", str(record))
    # Following the advice in the message starts the job from the beginning.
    for file in (newest, *logs(folder), record):
        file.unlink()
    assert recovered(folder).engine is None


def test_a_log_without_the_snapshot_that_it_needs_is_noticed(tmp_path: Path) -> None:
    folder = killed_early(tmp_path)
    max(folder.glob("*.safetensors")).unlink()
    refuses(folder, "is missing")
    next(folder.glob("newest-*")).unlink()
    refuses(folder, "acknowledged gradients up to version")


def test_a_damaged_first_snapshot_is_not_mistaken_for_a_missing_one(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        directory.snapshots.save(Snapshot("j", JOB))
        assert directory.restorable.ranges() == []
        newest = directory.snapshots.save(snapshot(7)).file
        flip(newest)
        # A running server checks again after it has lost another server.
        with pytest.raises(StateError, match="is damaged"):
            directory.restorable.ranges()
    refuses(tmp_path, f"snapshot {newest} is damaged")


class Changing(Logged):
    """Changes its learning rate at version 6, and takes snapshots at later versions."""

    def __init__(self, folder: Path, mode: str) -> None:
        super().__init__(folder, job(train__mode=mode, train__steps=24))
        self.due = [6, 12, 16]

    def look(self) -> None:
        super().look()
        if self.due and self.controller.engine.version >= self.due[0]:
            if self.due.pop(0) == 6:
                self.controller.change_settings({"learning_rate": 0.05})
                super().look()
            else:
                self.checkpointer._start_snapshot()


def test_in_sync_the_snapshot_before_a_damaged_one_is_enough(tmp_path: Path) -> None:
    """Sync rounds are recomputed instead of logged, so the log need not reach the damaged snapshot."""
    training = Changing(tmp_path / "state", "sync")

    async def after_the_snapshot(*arguments: Any) -> Gradient:
        # A slow disk would otherwise merge the snapshots that are due meanwhile.
        await training.checkpointer.until_idle()
        return await at_once(*arguments)

    training.finish(after_the_snapshot)
    assert not logs(training.folder)
    flip(max(training.folder.glob("*.safetensors")))
    found = recovered(training.folder)
    assert 6 < found.version < training.controller.engine.version
    assert state_of(found)["theta"] == training.states[found.version]["theta"]


def test_after_a_gap_in_the_log_the_snapshot_before_a_damaged_one_is_refused(tmp_path: Path) -> None:
    """The log pauses from a change of settings until the damaged snapshot. Gradients after that were acknowledged."""

    class Killed(Logged):
        copy: Path | None = None

        def look(self) -> None:
            if self.controller.engine.version == 6:
                # No snapshot begins before the next update, so the log lacks that update.
                self.controller.change_settings({"learning_rate": 0.05})
                return
            super().look()
            if self.copy is None and self.log.durable >= 9:
                self.copy = self.folder.with_name("crash")
                copy_at_once(self.folder, self.copy)

    training = Killed(tmp_path / "state", job())
    training.finish(at_once)
    assert training.copy is not None
    newest = max(training.copy.glob("*.safetensors"))
    flip(newest)
    with pytest.raises(StateError, match="were acknowledged, but the log can be read only up to version 6") as caught:
        recovered(training.copy)
    assert f"snapshot {newest} is damaged" in str(caught.value)
