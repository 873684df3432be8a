"""A failed snapshot is reported and retried until it succeeds. An unchanged one is not written again."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from paramserver.server.engine import events as ev
from paramserver.server.storage.job_folder import JobFolder
from paramserver.server.storage.snapshot import copy_vectors
from paramserver.wire.errors import StateError
from paramserver.wire.job.schema import Job
from tests.support.server.in_process import at_once
from tests.support.server.single_process import DEADLINE_S
from tests.support.storage.wal import Logged, job, recovered, state_of


def often(**changes: Any) -> Job:
    return job(train__mode="sync", server__snapshot_every_s=0.05, **changes)


class Saved(Logged):
    """A training in which only the checkpointer takes snapshots."""

    def look(self) -> None:
        self.checkpointer.save_if_due()


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while not condition():
            await asyncio.sleep(0.001)


@pytest.mark.parametrize("is_large", [False, True])
def test_snapshots_continue_after_one_failed_copy(
    tmp_path: Path, is_large: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    training = Saved(tmp_path / "state", often(train__steps=1_000_000))
    has_memory = True

    def copied(*arguments: Any, **keywords: Any) -> Any:
        if not has_memory:
            raise MemoryError("Unable to allocate 191. MiB")
        return copy_vectors(*arguments, **keywords)

    monkeypatch.setattr("paramserver.server.storage.snapshot.copy_vectors", copied)
    monkeypatch.setattr("paramserver.server.storage.snapshot.is_large", lambda _: is_large)

    async def scenario() -> None:
        nonlocal has_memory
        running = asyncio.create_task(training.train(at_once))
        await until(lambda: training.controller.engine.version > 3 and training.checkpointer._last is not None)
        has_memory = False
        await until(lambda: "failed" in training.checkpointer.describe())
        said = training.checkpointer.describe()
        assert re.match(
            r"snapshots have failed for \d+ s: no snapshot: MemoryError: Unable to allocate 191\. MiB", said
        )
        assert "the newest is of version" in said
        with pytest.raises(StateError, match="Unable to allocate"):
            await training.checkpointer.save()
        assert "Unable to allocate" in training.checkpointer.disk_error
        saved_at, has_memory = training.checkpointer.saved_at, True
        await until(lambda: "failed" not in training.checkpointer.describe())
        assert training.checkpointer.disk_error == ""
        assert training.checkpointer.saved_at > saved_at
        training.controller.feed(ev.StopRequested("that will do"))
        await running

    asyncio.run(scenario())


def test_the_last_theta_is_saved_once_there_is_disk_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write, is_full = JobFolder._write_partial, True

    def written(directory: JobFolder, snapshot: Any, *rest: Any) -> Any:
        if is_full and snapshot.engine is not None:
            raise StateError(f"snapshot in {directory.path}: No space left on device")
        return write(directory, snapshot, *rest)

    monkeypatch.setattr(JobFolder, "_write_partial", written)

    class Ended(Saved):
        async def ended(self) -> None:
            nonlocal is_full
            await until(lambda: "No space left on device" in self.checkpointer.describe())
            is_full = False
            await until(
                lambda: f"snapshot of version {self.controller.engine.version}," in self.checkpointer.describe()
            )

    Ended(tmp_path / "state", often()).finish(at_once)


def test_keeping_the_last_file_leaves_the_interval_and_the_log_intact(tmp_path: Path) -> None:
    class Ended(Saved):
        async def ended(self) -> None:
            first = await self.checkpointer.save()
            self.checkpointer._adapt_interval(10.0)
            assert await self.checkpointer.save() == first
            assert self.checkpointer.interval_s == 200
            assert self.checkpointer.disk_error == ""

    training = Ended(tmp_path / "state", job(server__snapshot_every_s=None))
    training.finish(at_once)
    assert state_of(recovered(tmp_path / "state")) == state_of(training.controller.snapshot())
