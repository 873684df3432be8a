"""A worker that waits for the coordinator notices when another server ends its stream."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.server.in_process import at_once
from tests.support.server.several_servers import DEADLINE_S, Servers


def test_a_worker_reconnects_to_all_servers_when_it_loses_a_follower(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        async with asyncio.timeout(DEADLINE_S):
            servers = Servers(3)
            monkeypatch.setattr("paramserver.server.jobs.followers.RemotePartition", servers.link)
            try:
                while not servers.coordinator.followers.all_connected:
                    await asyncio.sleep(0.001)
                worker = asyncio.create_task(servers.work("w", at_once))
                servers.workers = {"w": worker}
                while "w" not in servers.coordinator.sessions:
                    await asyncio.sleep(0.001)
                before = [jobs.sessions["w"] for jobs in servers._jobs]
                before[2].close()
                while any(jobs.sessions.get("w") in (None, *before) for jobs in servers._jobs):
                    assert not worker.done()
                    await asyncio.sleep(0.001)
            finally:
                await servers.close()

    asyncio.run(run())
