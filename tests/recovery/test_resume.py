"""`Client.resume` and the client's copy of a snapshot, with real servers that are killed and lose their disks."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import paramserver as ps
from paramserver.snapshots.files import folders_of, newest_state
from paramserver.training.client import RunClient
from paramserver.training.runs.snapshot_copy import SnapshotCopier
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobLost, RequestError
from paramserver.wire.job.schema import Job
from tests.support.jobs import make_job
from tests.support.processes.cluster import DEADLINE_S, Cluster, until
from tests.support.processes.servers import Servers
from tests.support.workloads.resumed_job import finish, job_of, pushes, undisturbed


def copy_until(client: RunClient, job: Job, state: Path, is_over: Callable[[], object]) -> None:
    with SnapshotCopier(client, job, state) as copier:
        for update in client.watch():
            copier.update(update.status)
            if is_over():
                return
    raise AssertionError("the job has ended too early")


def steps_in(state: Path, servers: int) -> int:
    return max((each.finished_steps for each in newest_state(state, servers)[:1]), default=0)


@pytest.mark.long
@pytest.mark.parametrize(("count", "lost"), [(1, [0]), (2, [0]), (2, [1]), (2, [0, 1])])
def test_the_result_is_identical_after_servers_are_lost_with_their_disks(
    cluster: Cluster, count: int, lost: list[int]
) -> None:
    folder, state, servers = cluster.folder, cluster.folder / "copy", Servers(cluster, count, keep=True)
    servers.workers("a")
    job = job_of(folder, 100, count)
    (folder / "slow").touch()
    with RunClient(servers.coordinator.address, DEADLINE_S) as client:
        assert not client.resume("j", settings=job, state=state)
        client.submit(job, job_id="j")
        copy_until(client, job, state, lambda: steps_in(state, count) >= 3)
        for partition in lost:
            servers.controls[partition].process.kill()
            servers.controls[partition].process.wait()
            shutil.rmtree(folder / f"state-{partition}")
        for partition in reversed(lost):
            servers.start(partition)
        with pytest.raises(JobLost):
            copy_until(client, job, state, lambda: False)
        copied = steps_in(state, count)
        (folder / "slow").unlink()
        assert client.resume("j", settings=job, state=state)
        assert client.resume("j", settings=job, state=state)
        assert finish(client) == undisturbed(folder, 100)
        assert pushes(client) == 2 * (100 - copied)


@pytest.mark.long
@pytest.mark.parametrize(("count", "keep"), [(1, False), (1, True), (2, False), (2, True)])
def test_a_job_resumes_after_a_stop_and_after_every_extension(cluster: Cluster, count: int, keep: bool) -> None:
    folder, servers = cluster.folder, Servers(cluster, count, keep)
    servers.workers("a", "b")
    job, longer, longest = (job_of(folder, steps, count) for steps in (100, 110, 120))
    (folder / "slow").touch()
    with RunClient(servers.coordinator.address, DEADLINE_S) as client:
        client.submit(job, job_id="j")
        until(lambda: client.status().version > 2, "a few steps")
        with pytest.raises(RequestError, match=r"train\.steps is 99, not 100"):
            client.resume("j", settings=job_of(folder, 99, count))
        with pytest.raises(RequestError, match=r"differs from the saved one: optimizer\.name"):
            client.resume("j", settings=job_of(folder, 100, count, optimizer={"name": "sgd"}))
        version = client.stop()
        assert client.resume("j", settings=job)
        assert client.status().version >= version
        until(lambda: client.status().version > version + 2, "more steps")
        assert client.resume("j", settings=longer)
        assert client.status().version > version + 2
        assert finish_quickly(client, folder) == undisturbed(folder, 110)
        assert client.resume("j", settings=longest)
        assert finish(client) == undisturbed(folder, 120)
        assert pushes(client) == 2 * 10
        if keep:
            servers.kill(count - 1)
            assert client.resume("j", settings=longest)
            assert finish(client) == undisturbed(folder, 120)


def finish_quickly(client: RunClient, folder: Path) -> str:
    (folder / "slow").unlink()
    return finish(client)


@pytest.mark.long
@pytest.mark.parametrize(("count", "keep"), [(1, False), (1, True), (2, True)])
def test_a_failed_job_continues_from_its_last_snapshot(cluster: Cluster, count: int, keep: bool) -> None:
    folder, servers = cluster.folder, Servers(cluster, count, keep)
    servers.workers("a")
    job = job_of(folder, 100, count)
    (folder / "slow").touch()
    with RunClient(servers.coordinator.address, DEADLINE_S) as client:
        client.submit(job, job_id="j")
        until(lambda: client.status().version > 2, "a few steps")
        saved = client.checkpoint().version if keep else 0
        (folder / "fail").touch()
        finish(client, "failed")
        (folder / "fail").unlink()
        assert client.resume("j", settings=job)
        assert finish_quickly(client, folder) == undisturbed(folder, 100)
        assert pushes(client) <= 2 * (100 - saved)
    # The worker logs the traceback of the model. Any other one still fails the test.
    [log] = folder.glob("*-worker.log")
    log.write_text(re.sub(r"(the model fails \(.*\))\n  Traceback", r"\1", log.read_text("utf-8")), "utf-8")


@pytest.mark.long
def test_an_earlier_job_continues_when_the_server_is_free(cluster: Cluster) -> None:
    folder, servers = cluster.folder, Servers(cluster, 1, keep=True)
    servers.workers("a")
    with RunClient(servers.coordinator.address, DEADLINE_S) as client, RunClient(client.address, DEADLINE_S) as other:
        client.submit(job_of(folder, 5), job_id="j")
        for steps in (5, 8):
            assert finish(client) == undisturbed(folder, steps)
            other.submit(job_of(folder, 10**6))
            assert client.resume("j", settings=job_of(folder, steps))
            assert finish(client) == undisturbed(folder, steps)
            assert client.resume("j", settings=job_of(folder, steps + 3))
            assert client.status("j").state == "waiting"
            other.stop()
        assert finish(client) == undisturbed(folder, 11)
        assert pushes(client) == 2 * 3


@pytest.mark.long
@pytest.mark.parametrize(("count", "optimizer"), [(1, "adam"), (2, "lbfgs")])
def test_servers_start_from_the_last_snapshot_copy(cluster: Cluster, count: int, optimizer: str) -> None:
    folder, state, servers = cluster.folder, cluster.folder / "copy", Servers(cluster, count)
    servers.workers("a")
    job = job_of(folder, 2, count, optimizer={"name": optimizer}, data={"batch_size": 0})
    with RunClient(servers.coordinator.address, DEADLINE_S) as client:
        client.submit(job, job_id="j")
        with SnapshotCopier(client, job, state) as copier:
            for update in client.watch():
                copier.update(update.status)
        expected = finish(client)
    for partition, copy in enumerate(folders_of(state, count)):
        copy.rename(folder / f"state-{partition}")
    with RunClient(Servers(cluster, count, keep=True).coordinator.address, DEADLINE_S) as client:
        assert finish(client) == expected


def test_the_snapshot_of_a_private_job_cannot_be_downloaded_but_can_be_uploaded(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    folder, servers = cluster.folder, Servers(cluster, 1, keep=True)
    servers.workers("a")
    job = make_job(data={"batch_of": "step"}, train={"steps": 3}, privacy={"noise": 1.0})
    with RunClient(servers.coordinator.address, DEADLINE_S) as client:
        client.submit(job, job_id="j")
        with SnapshotCopier(client, job, folder / "copy") as copier:
            for update in [*client.watch(), *client.watch()]:
                copier.update(update.status)
        with pytest.raises(Exception, match="does not give out snapshots of a private job"):
            list(servers.coordinator.stub.ReadSnapshot(pb.ReadSnapshotRequest()))
        expected = finish(client)
    assert caplog.text.count("back up its state directory") == 1
    assert not (folder / "copy").exists()
    with RunClient(cluster.server().address, DEADLINE_S) as client:
        assert client.resume("j", settings=job, state=folder / "state-0")
        assert finish(client) == expected


@pytest.mark.long
def test_a_private_run_that_moved_to_a_server_does_not_continue_from_its_outdated_snapshot(cluster: Cluster) -> None:
    servers = Servers(cluster, 1)
    servers.workers("a")
    given: dict[str, Any] = {"privacy": {"noise": 1.0}, "run": cluster.folder / "run"}
    ps.train("linear_regression", "builtin:linear", steps=3, workers=0, **given)
    result = ps.train("linear_regression", "builtin:linear", steps=6, server=servers.coordinator.address, **given)
    assert result.steps == 6
    with pytest.raises(ps.RequestError, match=r"the private run .* cannot continue"):
        ps.train("linear_regression", "builtin:linear", steps=7, workers=0, **given)


@pytest.mark.long
def test_a_snapshot_copy_that_cannot_be_written_warns_once(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    folder, servers = cluster.folder, Servers(cluster, 1)
    servers.workers("a")
    job = job_of(folder, 8)
    (folder / "slow").touch()
    with RunClient(servers.coordinator.address, DEADLINE_S) as client:
        client.submit(job)
        with SnapshotCopier(client, job, folder / "model.py" / "copy") as copier:
            for update in client.watch():
                copier.update(update.status)
    assert update.state == "done"
    assert caplog.text.count("no recent copy") == 1
