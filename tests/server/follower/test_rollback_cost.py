"""A rollback reads older snapshots only if it needs them, and loads each table once."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import Mock, create_autospec

import pytest

from paramserver.server.controller.remote.remote_partition import RemotePartition
from paramserver.server.partition.embeddings.row_store import RowStore
from paramserver.server.storage.skipped import skipped_files
from paramserver.snapshots import files
from paramserver.snapshots.files import snapshot_files
from tests.support.server.in_process import at_once
from tests.support.server.several_servers import DEADLINE_S, Servers
from tests.support.server.waiting import until
from tests.support.storage.disk_faults import flip
from tests.support.storage.small_files import treat_all_as_large
from tests.support.workloads.table_job import make_job

SERVERS = 3


def spy(monkeypatch: pytest.MonkeyPatch, owner: object, name: str) -> Mock:
    """Record the calls of a function, which still does its work."""
    real = getattr(owner, name)
    recorder: Mock = create_autospec(real, side_effect=real)
    monkeypatch.setattr(owner, name, recorder)
    return recorder


@asynccontextmanager
async def saved_twice(folder: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Servers, list[int]]]:
    """Yield servers without workers, and the versions of the two snapshots that each of them has."""
    treat_all_as_large(monkeypatch)
    server = {"servers": SERVERS, "durability": "snapshot", "snapshot_every_s": 600}
    servers = Servers(SERVERS, folder)
    monkeypatch.setattr("paramserver.server.jobs.followers.RemotePartition", servers.link)
    try:
        async with asyncio.timeout(DEADLINE_S):
            await until(lambda: servers.coordinator.followers.all_connected)
            await servers.coordinator.queue.submit("job", make_job("TwoTables", train={"steps": 10**6}, server=server))
            controller = servers.coordinator.controller
            assert controller is not None
            servers.workers = {"a": asyncio.create_task(servers.work("a", at_once))}
            await until(lambda: controller.engine.version > 2)
            older = (await servers.coordinator.persistence.save()).version
            await until(lambda: controller.engine.version > older + 2)
            servers.workers["a"].cancel()
            await asyncio.gather(servers.workers["a"], return_exceptions=True)
            newest = (await servers.coordinator.persistence.save()).version
            await until(
                lambda: all(each and each.snapshots.confirmed_version == newest for each in servers._directories)
            )
            await until(lambda: all(len(snapshot_files(folder / str(number))) == 2 for number in range(SERVERS)))
            yield servers, [older, newest]
    finally:
        await servers.close()


async def roll_back(servers: Servers, victim: int) -> int:
    """Kill a server, and return the version at which the job continues."""
    before = servers.coordinator.controller
    servers.kill(victim)
    coordinator = servers.coordinator
    await until(lambda: coordinator.controller is not before and coordinator.followers.all_connected)
    assert coordinator.controller is not None
    return coordinator.controller.engine.version


@pytest.mark.parametrize("victim", [0, 2])
def test_a_rollback_hashes_no_older_snapshot_and_loads_each_table_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, victim: int
) -> None:
    async def scenario() -> None:
        async with saved_twice(tmp_path, monkeypatch) as (servers, versions):
            expected = await servers.theta()
            newest = {snapshot_files(tmp_path / str(number))[-1] for number in range(SERVERS)}
            hashes = spy(monkeypatch, files, "sha256_of")
            loads = spy(monkeypatch, RowStore, "fill")
            checks = spy(monkeypatch, RemotePartition, "check_snapshots")
            assert await roll_back(servers, victim) == versions[-1]
            found = await servers.theta()
            assert {call.args[0].path for call in hashes.call_args_list} == newest
            assert checks.call_count == 0
            tables = sum(name.endswith(".keys") for name in expected)
            assert loads.call_count == SERVERS * tables == 6
            assert {name: each.tobytes() for name, each in found.items()} == {
                name: each.tobytes() for name, each in expected.items()
            }

    asyncio.run(scenario())


@pytest.mark.parametrize("damaged", [0, 1])
def test_a_damaged_newest_snapshot_makes_all_servers_check_their_older_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, damaged: int
) -> None:
    def contents() -> Counter[bytes]:
        folders = [tmp_path / str(number) for number in range(SERVERS)]
        return Counter(file.read_bytes() for each in folders for file in (*snapshot_files(each), *skipped_files(each)))

    async def scenario() -> None:
        async with saved_twice(tmp_path, monkeypatch) as (servers, versions):
            flip(snapshot_files(tmp_path / str(damaged))[-1])
            before = contents()
            checks = spy(monkeypatch, RemotePartition, "check_snapshots")
            assert await roll_back(servers, victim=2) == versions[0]
            assert sorted(call.args[0].address for call in checks.call_args_list) == ["1", "2"]
            controller = servers.coordinator.controller
            assert controller is not None
            assert "fallback" in controller.snapshot().engine.warnings  # type: ignore[union-attr]
            await servers.coordinator.persistence.until_idle()
            assert contents() >= before

    asyncio.run(scenario())
