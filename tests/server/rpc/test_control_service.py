"""The state reported to a client is durable, or the answer says that it is not."""

from __future__ import annotations

import asyncio
import logging
import sys
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import grpc
import pytest

from paramserver.models.loading.access import Access
from paramserver.server.controller.controller import Controller
from paramserver.server.engine import events as ev
from paramserver.server.jobs.durability import checkpointer as checkpoints
from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.jobs.programs.program_jobs import ProgramJobs
from paramserver.server.rpc.control_service import ControlService
from paramserver.server.rpc.status import describe
from paramserver.server.storage.job_folder import Saved
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import StateError
from paramserver.wire.job.methods import load_nothing
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import enum_name
from paramserver.worker.compute import GradientComputation
from paramserver.worker.exchange.gradient import Gradient
from paramserver.worker.identity import WorkerIdentity
from paramserver.worker.session import WorkerSession
from tests.support.processes.cluster import Cluster
from tests.support.processes.servers import Servers, partitioned
from tests.support.server.several_servers import LocalStream
from tests.support.server.single_process import DEADLINE_S
from tests.support.storage.disk_faults import Disk
from tests.support.storage.wal import SHARDS, job, logs


class Refused(Exception):
    """The status code and the message of a call that failed."""


class Context:
    """The part of a gRPC context that the service uses."""

    async def abort(self, code: grpc.StatusCode, details: str) -> None:
        raise Refused(code, details)

    def auth_context(self) -> dict[str, list[bytes]]:
        return {}

    def peer(self) -> str:
        return "ipv4:127.0.0.1:50051"


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Disk:
    return Disk(monkeypatch)


async def until(condition: Callable[[], Any]) -> None:
    while not condition():
        await asyncio.sleep(0.001)


@asynccontextmanager
async def serving(folder: Path, may_end: asyncio.Event | None = None) -> AsyncIterator[JobManager]:
    """Serve with one worker, which waits for `may_end` before it computes step 20 or a later one."""

    async def compute(computation: GradientComputation, theta: Any, shard: int, step: int, out: Any) -> Gradient:
        if may_end is not None and step >= 20:
            await may_end.wait()
        return await session.runner.gradient(computation, theta, shard, step, out)

    directory = StateDirectory(folder)
    jobs = JobManager(directory)
    session = WorkerSession(WorkerIdentity("w"), Access.unrestricted(), compute)
    working = asyncio.create_task(session.follow(LocalStream(jobs, "in process", False)))
    try:
        yield jobs
    finally:
        working.cancel()
        await asyncio.gather(working, return_exceptions=True)
        await jobs.close()
        directory.close()


def run(scenario: Coroutine[Any, Any, None]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await scenario

    asyncio.run(bounded())


def endless(**changes: Any) -> Job:
    return job(**{"train__steps": 1_000_000, "server__durability": "snapshot", **changes})


async def started(jobs: JobManager, submitted: Job, version: int = 5) -> None:
    await jobs.queue.submit("one", submitted)
    await until(lambda: jobs.controller is not None and jobs.controller.engine.version >= version)
    await jobs.persistence.until_idle()


@pytest.mark.parametrize("durability", ["snapshot", "log"])
def test_a_change_that_is_not_on_disk_is_an_error(tmp_path: Path, disk: Disk, durability: str) -> None:
    async def scenario() -> None:
        async with serving(tmp_path / "state") as jobs:
            control, context = ControlService(jobs, ProgramJobs(jobs)), Context()
            await started(jobs, endless(server__durability=durability))
            disk.is_full = True
            no_space = r"DATA_LOSS.*{}.*not on disk.*No space left on device"
            # Repeating the call fails too.
            for _ in range(2):
                with pytest.raises(Refused, match=no_space.format("the settings have changed")):
                    await control.Set(pb.SetRequest(changes_json='{"max_delay": 9}'), context)
            with pytest.raises(Refused, match="No space left on device"):
                await control.Snapshot(pb.SnapshotRequest(), context)
            with pytest.raises(Refused, match=no_space.format("the job is stopped at version")):
                await control.Stop(pb.StopRequest(), context)
            assert "No space left on device" in jobs.persistence.describe()
            disk.is_full = False
            saved = await control.Snapshot(pb.SnapshotRequest(), context)
            assert jobs.controller is not None
            assert saved.version == jobs.controller.engine.version
        directory = StateDirectory(tmp_path / "state")
        found = directory.pop_newest()
        directory.close()
        assert found is not None
        assert found.engine is not None
        assert (found.engine.phase, found.current_job.train.max_delay) == ("stopped", 9)

    run(scenario())


def test_the_result_of_a_job_is_reported_even_if_the_disk_is_full(tmp_path: Path, disk: Disk) -> None:
    async def scenario() -> None:
        async with serving(tmp_path / "state", may_end := asyncio.Event()) as jobs:
            await started(jobs, endless(train__steps=40), version=1)
            disk.is_full = True
            may_end.set()
            control = ControlService(jobs, ProgramJobs(jobs))
            last = [reply async for reply in control.Watch(pb.WatchRequest(), Context())][-1]  # type: ignore[arg-type]
            assert last.status.state == pb.JOB_STATE_DONE
            assert "No space left on device" in last.status.durability

    run(scenario())


def test_a_restarted_server_says_which_version_is_on_disk(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path / "state") as jobs:
            await started(jobs, endless())
            await jobs.queue.stop("enough")
            await jobs.persistence.until_idle()
            assert jobs.controller is not None
            version = jobs.controller.engine.version
        async with serving(tmp_path / "state") as jobs:
            assert jobs.persistence.describe() == f"snapshot of version {version}"

    run(scenario())


def test_a_client_gets_updates_while_the_last_snapshot_is_written(tmp_path: Path, disk: Disk) -> None:
    async def scenario() -> None:
        async with serving(tmp_path / "state") as jobs:
            await started(jobs, endless())
            disk.may_write.clear()
            await jobs.queue.stop("enough")
            heard = []
            async for reply in ControlService(jobs, ProgramJobs(jobs)).Watch(pb.WatchRequest(), Context()):  # type: ignore[arg-type]
                heard.append(enum_name(pb.JobState, reply.status.state))
                if len(heard) == 3:
                    assert heard == ["train"] * 3
                    disk.may_write.set()
            assert heard[-1] == "stopped"

    run(scenario())


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_full_at_the_end", [False, True])
def test_a_refused_job_leaves_the_previous_job_unchanged(
    tmp_path: Path, disk: Disk, is_full_at_the_end: bool, caplog: pytest.LogCaptureFixture
) -> None:
    steps = 40

    async def scenario() -> None:
        async with serving(tmp_path / "state", may_end := asyncio.Event()) as jobs:
            await started(jobs, endless(train__steps=steps), version=1)
            # The last snapshot may fail too. It is written once there is disk space.
            disk.is_full = is_full_at_the_end
            may_end.set()
            await until(lambda: jobs.controller is not None and jobs.controller.engine.ended)
            await jobs.persistence.until_idle()
            disk.is_full = True
            before = jobs.persistence.describe()
            for _ in range(2):
                with pytest.raises(StateError, match=r"the server takes no (new|other) job.*No space left on device"):
                    await jobs.queue.submit("two", endless())
            assert jobs.persistence.describe()[:30] == before[:30]
            disk.is_full = False
            saved = await jobs.persistence.save()
            assert saved.version == steps * SHARDS
            assert jobs.persistence.describe().startswith(f"snapshot of version {saved.version}")
            await jobs.queue.submit("two", endless())
            assert "are not kept" not in caplog.text

    run(scenario())


def test_a_client_sees_every_step_when_a_new_run_continues_its_job(tmp_path: Path) -> None:
    """With several servers, the job continues in a new run after one of them was lost."""

    async def scenario() -> None:
        async with serving(tmp_path / "state", may_end := asyncio.Event()) as jobs:
            await started(jobs, endless(train__steps=40), version=5)
            assert jobs.controller is not None
            before = Controller(jobs.controller.snapshot(), {}, time.monotonic, 0, load=load_nothing)
            may_end.set()
            await until(lambda: jobs.controller is not None and jobs.controller.engine.ended)
            after, jobs.controller = jobs.controller, before
            watching = ControlService(jobs, ProgramJobs(jobs)).Watch(pb.WatchRequest(job_id="one"), Context())  # type: ignore[arg-type]
            first = await anext(watching)
            assert first.status.state == pb.JOB_STATE_TRAIN
            jobs.controller = after
            jobs.changed.set()
            points = [*first.points]
            async for reply in watching:
                points += reply.points
                if reply.status.state == pb.JOB_STATE_DONE:
                    # A client stops here.
                    break
            assert [point.step for point in points] == [*range(1, 41)]

    run(scenario())


def test_a_new_job_does_not_replace_an_unsaved_result(tmp_path: Path, disk: Disk) -> None:
    """A new job needs less disk space than a result."""

    async def scenario() -> None:
        async with serving(tmp_path / "state", may_end := asyncio.Event()) as jobs:
            await started(jobs, endless(train__steps=40), version=1)
            disk.free = disk.sizes[0] + 100
            assert disk.sizes[-1] > disk.free
            may_end.set()
            await until(lambda: jobs.controller is not None and jobs.controller.engine.ended)
            with pytest.raises(StateError, match=r"job one .* takes no other job.*No space left on device"):
                await jobs.queue.submit("two", endless())
            assert jobs.controller is not None
            assert jobs.controller.job_id == "one"
            disk.free = sys.maxsize
            await jobs.queue.submit("two", endless())
            assert (await jobs.earlier_jobs.result("one")).outcome.status == "done"

    run(scenario())


def test_a_full_disk_fills_neither_the_folder_nor_the_log(
    tmp_path: Path, disk: Disk, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(checkpoints, "RETRY_INTERVAL_S", 0.001)
    attempts, take = [], checkpoints.Checkpointer._start_snapshot

    def count(checkpointer: checkpoints.Checkpointer) -> Any:
        attempts.append(checkpointer)
        return take(checkpointer)

    monkeypatch.setattr(checkpoints.Checkpointer, "_start_snapshot", count)

    async def scenario() -> None:
        async with serving(tmp_path / "state") as jobs:
            await started(jobs, endless(server__durability="log"))
            files = len(logs(tmp_path / "state"))
            attempts.clear()
            disk.is_full = True
            await until(lambda: len(attempts) > 10)
            await jobs.queue.stop("enough")
            attempts.clear()
            await until(lambda: len(attempts) > 10)
            assert len(logs(tmp_path / "state")) <= files + 1
            errors = [record for record in caplog.records if record.levelno >= logging.ERROR]
            # One message about the log, and one about the snapshots.
            assert len(errors) == 2
            disk.is_full = False
            await jobs.persistence.save()

    run(scenario())


def test_a_job_that_fails_while_the_disk_is_full_keeps_its_parameters(
    tmp_path: Path, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log requests snapshots until one succeeds. A snapshot of the failed job would have no parameters."""
    monkeypatch.setattr(checkpoints, "RETRY_INTERVAL_S", 0.001)

    async def scenario() -> None:
        async with serving(tmp_path / "state") as jobs:
            await started(jobs, endless(server__durability="log"))
            disk.is_full = True
            await until(lambda: describe(jobs).waiting_for[0].reason.startswith("the job waits for the disk"))
            assert jobs.controller is not None
            jobs.controller.feed(ev.Broken("a bug"))
            disk.is_full = False
            assert jobs.persistence.checkpointer is not None
            await until(lambda: jobs.persistence.checkpointer._requested is None)  # type: ignore[union-attr]
        directory = StateDirectory(tmp_path / "state")
        found = directory.pop_newest()
        directory.close()
        assert found is not None
        assert found.parameters is not None

    run(scenario())


def test_the_status_of_a_waiting_job_describes_the_server_too(cluster: Cluster) -> None:
    control = Servers(cluster, 2).coordinator
    for job_id in ("running", "waiting"):
        control.submit(
            partitioned({"task": {"use": "linear_regression"}, "data": {"source": "builtin:linear"}}, 2), job_id
        )
    status = control.stub.Status(pb.StatusRequest(job_id="waiting"))
    assert status.state == pb.JOB_STATE_WAITING
    assert min(status.memory_bytes, status.free_memory_bytes) > 0
    assert len(status.partitions) == 2


def test_the_tables_of_an_unchanged_snapshot_are_hashed_once(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path / "state") as jobs:
            service = ControlService(jobs, ProgramJobs(jobs))
            await started(jobs, endless())
            # A snapshot with tables comes without a hash of θ.
            snapshots = [Saved(Path(name), 1, "") for name in "aab"]
            with (
                patch.object(jobs, "checkpoint", side_effect=snapshots),
                patch("paramserver.server.rpc.control_service.theta_sha256_of", side_effect=["first", "second"]),
            ):
                replies = [await service.Snapshot(pb.SnapshotRequest(), Context()) for _ in snapshots]  # type: ignore[arg-type]
            assert [reply.theta_sha256 for reply in replies] == ["first", "first", "second"]

    run(scenario())
