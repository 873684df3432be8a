"""If one of several servers restarts without its state, the others keep theirs and report what is missing."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from paramserver.server.storage import job_folder, restorable
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.errors import Unreachable
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array
from paramserver.worker.compute import GradientComputation
from paramserver.worker.exchange.gradient import Gradient
from tests.support.server.in_process import at_once
from tests.support.server.several_servers import DEADLINE_S, Servers, train
from tests.support.server.waiting import until
from tests.support.storage.wal import job

COUNT = 3


def files(folder: Path) -> list[str]:
    return sorted(str(file.relative_to(folder)) for file in folder.glob("*/*.safetensors"))


class ServersWithLostState(Servers):
    """Servers that share θ, whose state directories can be removed and restored."""

    def lose(self, number: int) -> None:
        """Start a server again with an empty directory."""
        assert self._folder is not None
        (self._folder / str(number)).rename(self._folder / f"{number}-away")
        self.kill(number)

    def find(self, number: int) -> None:
        """Restart the server with its original directory."""
        assert self._folder is not None
        shutil.rmtree(self._folder / str(number))
        (self._folder / f"{number}-away").rename(self._folder / str(number))
        self.kill(number)

    def says(self, *words: str) -> Callable[[], bool]:
        return lambda: all(word in self.coordinator.wait_reason for word in words)


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """Return a list that records which snapshots are read."""
    found: list[Path] = []
    read = restorable.read_snapshot

    def note(file: Path) -> tuple[Snapshot | None, str]:
        found.append(file)
        return read(file)

    for module in (job_folder, restorable):
        monkeypatch.setattr(module, "read_snapshot", note)
    return found


@pytest.mark.long
def test_nothing_is_deleted_because_one_server_has_lost_its_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reads: list[Path]
) -> None:
    plain = job(train__mode="sync", server__durability="snapshot", optimizer__name="sgd").model_dump()
    undisturbed = train(monkeypatch, plain, 1)
    plain["server"]["servers"] = COUNT
    middle, found = 3, {}

    async def scenario() -> None:
        may_continue = asyncio.Event()

        async def compute(
            computation: GradientComputation, theta: dict[str, Array], shard: int, step: int, out: Any
        ) -> Gradient:
            if step >= middle:
                await may_continue.wait()
            return await at_once(computation, theta, shard, step, out)

        servers = ServersWithLostState(COUNT, tmp_path)
        monkeypatch.setattr("paramserver.server.jobs.followers.RemotePartition", servers.link)
        try:
            await until(lambda: servers.coordinator.followers.all_connected)
            await servers.coordinator.queue.submit("job", Job.from_dict(plain))
            servers.workers = {"a": asyncio.create_task(servers.work("a", compute))}
            controller = servers.coordinator.controller
            assert controller is not None
            await until(lambda: controller.engine.version == middle)
            await servers.coordinator.persistence.save()
            kept = files(tmp_path)

            servers.lose(1)
            await until(
                servers.says("partition 1 at 1 has no readable state of job job", "--state", f"version {middle}")
            )
            with pytest.raises(Unreachable, match="partition 1 at 1 has no readable state"):
                await servers.coordinator.queue.submit("next", Job.from_dict(plain))
            # The coordinator's retries do not read the same files again.
            seen = len(reads)
            for _ in range(3):
                cluster = servers.coordinator.cluster
                await until(lambda before=cluster: servers.coordinator.cluster != before)  # type: ignore[misc]
            assert len(reads) == seen
            assert files(tmp_path) == sorted(name.replace("1/", "1-away/") for name in kept)
            servers.find(1)
            await until(lambda: servers.coordinator.followers.all_connected)

            # If the coordinator lost its state, it has no job and names the servers that have one.
            servers.lose(0)
            await until(servers.says("the coordinator has no job", f"version {middle} of job job"))
            servers.find(0)
            await until(
                lambda: servers.coordinator.followers.all_connected and servers.coordinator.controller is not None
            )

            may_continue.set()
            await until(servers._ended)
            found.update(await servers.theta())
        finally:
            await servers.close()

    async def bounded() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await scenario()

    asyncio.run(bounded())
    assert {name: values.tobytes() for name, values in found.items()} == undisturbed


def test_a_server_refuses_the_state_directory_of_another_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tables = job(train__mode="sync", server__durability="snapshot", optimizer__name="sgd").model_dump()
    tables["server"]["servers"] = COUNT

    async def train_and_save() -> None:
        servers = Servers(COUNT, tmp_path)
        monkeypatch.setattr("paramserver.server.jobs.followers.RemotePartition", servers.link)
        try:
            await servers.train(Job.from_dict(tables), {"a": at_once}, {})
            # Otherwise the last snapshot may not be on all disks yet, and the job would just begin again.
            await servers.coordinator.persistence.save()
        finally:
            await servers.close()

    asyncio.run(train_and_save())
    (tmp_path / "1").rename(tmp_path / "x")
    (tmp_path / "2").rename(tmp_path / "1")
    (tmp_path / "x").rename(tmp_path / "2")

    async def scenario() -> None:
        servers = ServersWithLostState(COUNT, tmp_path)
        monkeypatch.setattr("paramserver.server.jobs.followers.RemotePartition", servers.link)
        try:
            async with asyncio.timeout(DEADLINE_S):
                await until(servers.says("partition 1 at 1", "is that of another server"))
        finally:
            await servers.close()

    before = files(tmp_path)
    asyncio.run(scenario())
    assert files(tmp_path) == before
