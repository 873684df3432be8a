"""If one of several servers cannot read its snapshots, no server restarts the job or deletes a file."""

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
from tests.support.storage.disk_faults import flip
from tests.support.storage.wal import job


def files(folder: Path) -> list[str]:
    return sorted(
        str(file.relative_to(folder)) for file in folder.glob("*/*") if file.suffix in (".safetensors", ".log")
    )


@pytest.mark.exhaustive
@pytest.mark.parametrize("durability", ["snapshot", "log"])
@pytest.mark.parametrize("damaged", [0, 1])
def test_a_damaged_snapshot_is_not_mistaken_for_a_missing_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, durability: str, damaged: int
) -> None:
    tables = job(train__steps=1_000_000, server__durability=durability).model_dump()
    tables["server"]["servers"] = 2

    async def scenario() -> None:
        servers = Servers(2, tmp_path)
        monkeypatch.setattr("paramserver.server.jobs.followers.RemotePartition", servers.link)
        try:
            await until(lambda: servers.coordinator.followers.all_connected)
            await servers.coordinator.queue.submit("job", Job.from_dict(tables))
            servers.workers = {"a": asyncio.create_task(servers.work("a", at_once))}
            controller = servers.coordinator.controller
            assert controller is not None
            await until(lambda: controller.engine.version >= 20)
            await servers.coordinator.persistence.until_idle()
            await servers.until_durable()
            servers.workers["a"].cancel()
            await asyncio.gather(servers.workers["a"], return_exceptions=True)
            await servers.until_durable()
            before = files(tmp_path)
            newest = max((tmp_path / str(damaged)).glob("*.safetensors"))
            flip(newest)

            # When a server is lost, the others check their snapshots again.
            for call in servers._calls[0]:
                call.cancel()
            await until(lambda: f"snapshot {newest} is damaged" in servers.coordinator.wait_reason)
        finally:
            await servers.close()
        # A restarted server refuses on its own.
        with pytest.raises(StateError, match="nothing was deleted"):
            StateDirectory(tmp_path / str(damaged))
        assert files(tmp_path) == before

    async def bounded() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await scenario()

    asyncio.run(bounded())
