"""A follower that cannot write a snapshot says so, whatever the error is. The coordinator then gives up its part."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest

from paramserver.server.storage.job_folder import JobFolder, Written
from paramserver.server.storage.locked_folder import PARTIAL_FILE
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.errors import StateError, Unreachable
from paramserver.wire.job.schema import Job
from tests.support.processes.cluster import until as wait_until
from tests.support.server.in_process import at_once
from tests.support.server.several_servers import DEADLINE_S, Servers
from tests.support.server.waiting import until
from tests.support.storage.state_directory import listing
from tests.support.storage.wal import job


def no_memory(*_: object, **_keywords: object) -> None:
    raise MemoryError("too many rows to sort")


@asynccontextmanager
async def training(folder: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Servers]:
    """Yield two servers that train an endless job, and are not writing a snapshot."""
    sections = job(train__steps=1_000_000, server__durability="snapshot").model_dump()
    sections["server"]["servers"] = 2
    servers = Servers(2, folder)
    monkeypatch.setattr("paramserver.server.jobs.followers.RemotePartition", servers.link)
    coordinator = servers.coordinator
    try:
        async with asyncio.timeout(DEADLINE_S):
            await until(lambda: coordinator.followers.all_connected)
            await coordinator.queue.submit("job", Job.from_dict(sections))
            servers.workers = {"a": asyncio.create_task(servers.work("a", at_once))}
            await until(lambda: coordinator.controller is not None and coordinator.controller.engine.version > 0)
            await coordinator.persistence.until_idle()
            yield servers
    finally:
        await servers.close()


async def fails_to_save(servers: Servers, folder: Path) -> None:
    """Check that a snapshot fails with the follower's error, and leaves nothing on the coordinator's disk."""
    before = listing(folder / "0")
    with pytest.raises(StateError, match=r"a follower could not write it: .*MemoryError: too many"):
        await servers.coordinator.persistence.save()
    assert listing(folder / "0") == before


@pytest.mark.parametrize("step", ["write_pending", "save"])
def test_a_follower_without_memory_does_not_block_later_snapshots(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    async def scenario() -> None:
        async with training(tmp_path, monkeypatch) as servers:
            with monkeypatch.context() as patch:
                patch.setattr(servers._directories[1].snapshots, step, no_memory)
                await fails_to_save(servers, tmp_path)
            assert (await servers.coordinator.persistence.save()).version > 0

    asyncio.run(scenario())


@pytest.mark.parametrize("is_written", [False, True], ids=["while it writes", "after it has written"])
def test_the_coordinator_gives_up_its_file_if_a_follower_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_written: bool
) -> None:
    may_fail = threading.Event()
    outcomes: list[str] = []

    def fail(*_: object, **_keywords: object) -> None:
        assert may_fail.wait(DEADLINE_S)
        no_memory()

    def write(directory: JobFolder, snapshot: Snapshot, is_cancelled: Callable[[], bool]) -> Written:
        def wait_for_the_failure() -> bool:
            assert (directory.path / PARTIAL_FILE).exists()
            may_fail.set()
            wait_until(is_cancelled, "the cancellation")
            return True

        try:
            written = JobFolder.write_pending(directory, snapshot, is_cancelled if is_written else wait_for_the_failure)
        except Unreachable:
            outcomes.append("cancelled")
            raise
        outcomes.append("written")
        may_fail.set()
        return written

    async def scenario() -> None:
        async with training(tmp_path, monkeypatch) as servers:
            coordinator, follower = servers._directories
            assert coordinator is not None
            with monkeypatch.context() as patch:
                patch.setattr(coordinator.snapshots, "write_pending", partial(write, coordinator.snapshots))
                patch.setattr(follower.snapshots, "write_pending", fail)
                await fails_to_save(servers, tmp_path)
            assert outcomes == ["written" if is_written else "cancelled"]
            assert (await servers.coordinator.persistence.save()).version > 0

    asyncio.run(scenario())
