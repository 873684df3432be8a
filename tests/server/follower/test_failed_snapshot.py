"""A follower that cannot write a snapshot says so, whatever the error is."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from paramserver.server.storage.state_directory import StateDirectory
from paramserver.wire.errors import StateError
from paramserver.wire.job.schema import Job
from tests.support.server.in_process import at_once
from tests.support.server.several_servers import DEADLINE_S, Servers
from tests.support.server.waiting import until
from tests.support.storage.wal import job


def no_memory(*_: object) -> None:
    raise MemoryError("too many rows to sort")


def test_a_follower_without_memory_does_not_block_later_snapshots(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sections = job(train__steps=1_000_000, server__durability="snapshot").model_dump()
    sections["server"]["servers"] = 2

    async def scenario() -> None:
        servers = Servers(2, tmp_path)
        monkeypatch.setattr("paramserver.server.jobs.followers.RemotePartition", servers.link)
        coordinator = servers.coordinator
        try:
            async with asyncio.timeout(DEADLINE_S):
                await until(lambda: coordinator.followers.all_connected)
                await coordinator.queue.submit("job", Job.from_dict(sections))
                servers.workers = {"a": asyncio.create_task(servers.work("a", at_once))}
                await until(lambda: coordinator.controller is not None and coordinator.controller.engine.version > 0)
                await coordinator.persistence.until_idle()
                with monkeypatch.context() as patch:
                    patch.setattr(StateDirectory, "save", no_memory)
                    with pytest.raises(StateError, match=r"a follower could not write it: .*MemoryError: too many"):
                        await coordinator.persistence.save()
                assert (await coordinator.persistence.save()).version > 0
        finally:
            await servers.close()

    asyncio.run(scenario())
