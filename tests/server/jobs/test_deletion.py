"""A deleted job leaves nothing on any server, and does not come back."""

from __future__ import annotations

import asyncio
import gc
import weakref
from pathlib import Path

import psutil
import pytest

import paramserver as ps
from paramserver.server.jobs.deletion import delete_job
from paramserver.server.jobs.job_list import Caller
from paramserver.wire.errors import JobLost
from tests.support.processes.cluster import DEADLINE_S, Cluster, has_ended, until
from tests.support.security.named_keys import add, using
from tests.support.server.serving import ended, job, serving
from tests.support.storage.state_directory import opened, snapshot
from tests.support.workloads.held_line import JOB, MODEL, HeldLine
from tests.support.workloads.regression import data

SECRET = "swordfish"


def state_files(folder: Path) -> set[str]:
    return {file.name for file in folder.glob("state-*/**/*") if file.is_file()}


@pytest.mark.long
@pytest.mark.parametrize("servers", [1, 2])
@pytest.mark.parametrize("end", ["done", "failed"])
def test_the_most_recent_job_leaves_no_file_and_stays_deleted(cluster: Cluster, servers: int, end: str) -> None:
    line = HeldLine(cluster, servers)
    before = state_files(line.folder)
    if end == "failed":
        line.fail.touch()
    line.submit("leak", SECRET, logs_gradients=True)
    line.wait_for("leak", end)
    until(lambda: any(file.match("output/*") for file in line.files_with(SECRET)), "the output")
    assert {file.parts[0] for file in line.files_with(SECRET)} == {f"state-{number}" for number in range(servers)}
    assert line.run("delete", "leak") == "job leak is deleted\n"
    assert state_files(line.folder) == before | {"jobs.json"}
    assert line.files_with(SECRET) == []
    assert "does not know job leak" in line.run("logs", "leak", status=1)

    line.fail.unlink(missing_ok=True)
    line.submit("next")
    line.wait_for("next", "done")
    line.check_result("next")
    line.run("delete", "next")
    line.kill_servers()
    assert line.states() == {}
    assert state_files(line.folder) == before | {"jobs.json"}


@pytest.mark.parametrize("servers", [1, pytest.param(2, marks=pytest.mark.long)])
@pytest.mark.ci
def test_an_earlier_job_is_deleted_while_the_next_one_runs(cluster: Cluster, servers: int) -> None:
    line = HeldLine(cluster, servers)
    line.submit("leak", SECRET)
    line.wait_for("leak", "done")
    line.hold.touch()
    line.submit("next", logs_gradients=True)
    until(lambda: line.servers.coordinator.status().version == 4, "the next job to train")
    assert sum(file.match("finished/*") for file in line.files_with(SECRET)) == servers
    # The server now has the result in its memory too.
    line.run("status", "leak")
    line.run("delete", "leak")
    assert line.files_with(SECRET) == []
    assert "does not know job leak" in line.run("export", "leak", "--out", "leak.npz", status=1)
    line.kill_servers()
    line.hold.unlink()
    line.wait_for("next", "done")
    assert line.states() == {"next": "done"}
    line.check_result("next")


@pytest.mark.long
def test_only_the_owner_or_an_admin_deletes_a_job_and_only_after_its_end(cluster: Cluster) -> None:
    line = HeldLine(cluster)
    alice, bob = (add(line.servers.coordinator, name, "member") for name in ("alice", "bob"))
    line.hold.touch()
    with using(alice):
        line.submit("first", SECRET)
        line.submit("second", SECRET)
        for name, state in (("second", "waiting"), ("first", "running")):
            said = line.run("delete", name, status=2)
            assert f"is {state}, so it cannot be deleted. Stop it first: paramserver stop {name}" in said
            line.run("stop", name)
        assert "does not know job ''" in line.run("delete", "", status=1)
    with using(bob):
        assert "belongs to the key alice" in line.run("delete", "first", status=2)
    assert line.states() == {"first": "stopped", "second": "stopped"}
    with using(alice):
        line.run("delete", "first")
    line.run("delete", "second")
    assert line.states() == {}
    assert line.files_with(SECRET) == []


@pytest.mark.long
def test_a_deletion_that_fails_says_so_and_can_be_repeated(cluster: Cluster) -> None:
    line = HeldLine(cluster, 2)
    line.submit("leak", SECRET)
    line.wait_for("leak", "done")
    # Nobody can unlink a folder, not even root.
    obstacle = line.folder / "state-1" / "snapshot.partial"
    until(lambda: line.run("export", "leak", "--out", "leak.npz") and not obstacle.exists(), "the last snapshot")
    obstacle.mkdir()
    assert "job leak is only partly deleted: partition 1" in line.run("delete", "leak", status=2)
    obstacle.rmdir()
    line.kill_servers()
    line.run("delete", "leak")
    assert line.files_with(SECRET) == []


@pytest.mark.long
def test_the_project_of_a_job_is_deleted(cluster: Cluster) -> None:
    server = cluster.server("127.0.0.1:0", "--state", "state-0")
    cluster.worker(server, "w", "--accept-code")
    before = state_files(cluster.folder)
    project = cluster.folder / "project"
    project.mkdir()
    data(project)
    (project / "line.py").write_text(MODEL)
    text = JOB.format(word=SECRET, steps=2, rate=0.1, servers=1, mode="sync", durability="snapshot")
    (project / "job.toml").write_text(text)
    code = "import os, paramserver.cli; os.chdir('project'); paramserver.cli.main()"
    launch = cluster.popen("-c", code, "launch", "--server", server.address, "--name", "leak", "job.toml")
    assert launch.wait(100) == 0, cluster.logs()
    assert any(cluster.folder.glob("state-0/files/*"))
    until(lambda: any(cluster.folder.glob("state-0/output/*")), "the output")
    assert cluster.run("cli", "delete", "leak", "--server", server.address)[0] == 0
    assert state_files(cluster.folder) == before | {"jobs.json"}
    assert (cluster.folder / "state-0" / "jobs.json").read_text().split() == ["[", "]"]


@pytest.mark.long
@pytest.mark.parametrize("has_state", [False, True])
def test_the_memory_of_a_deleted_job_is_freed_and_its_lease_terms_are_not_reused(
    tmp_path: Path, has_state: bool
) -> None:
    async def scenario() -> None:
        async with serving(tmp_path if has_state else None) as jobs:
            term = (await ended(jobs, "a", job())).engine.term
            controller = weakref.ref(jobs.controller)
            await delete_job(jobs, "a", Caller())
            gc.collect()
            assert controller() is None
            assert jobs.last_term == term > 0

    asyncio.run(scenario())


@pytest.mark.long
def test_a_job_that_has_just_ended_stays_for_a_moment_so_that_its_client_sees_the_end() -> None:
    async def scenario() -> None:
        async with serving(None) as jobs:
            controller = await ended(jobs, "a", job())
            deletion = asyncio.create_task(delete_job(jobs, "a", Caller()))
            await asyncio.wait([deletion], timeout=1.0)
            assert await jobs.find("a") is controller
            await deletion
            with pytest.raises(JobLost):
                await jobs.find("a")

    asyncio.run(scenario())


def test_a_result_after_a_deletion_and_a_restart_counts_as_the_newest(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        directory.snapshots.begin(snapshot(1, "kept"))
        directory.snapshots.save(snapshot(2, "kept"))
        directory.snapshots.begin(snapshot(1, "deleted"))
        directory.snapshots.remove_job("deleted")
    with opened(tmp_path) as directory:
        directory.snapshots.begin(snapshot(3, "kept"))
        directory.snapshots.begin(snapshot(1, "next"))
        result = directory.results.read("kept")
    assert result is not None
    assert result.version == 3


@pytest.mark.long
def test_a_job_that_is_deleted_right_after_its_stop_ends_and_is_not_submitted_again(cluster: Cluster) -> None:
    pid_file = cluster.folder / "pid"
    data(cluster.folder)
    hang = f"import os; pathlib.Path({str(pid_file)!r}).write_text(str(os.getpid())); time.sleep(1000)"
    (cluster.folder / "line.py").write_text(MODEL.replace("self.calls += 1", hang))
    text = JOB.format(word="w", steps=2, rate=0.1, servers=1, mode="sync", durability="snapshot")
    (cluster.folder / "job.toml").write_text(text)
    server = cluster.server()
    cluster.worker(server, "w", "--accept-code")
    launch = cluster.start("cli", "launch", "--server", server.address, "--name", "leak", "job.toml")
    process = psutil.Process(int(until(lambda: pid_file.exists() and pid_file.read_text(), "the job's process")))
    with ps.Client(server.address, DEADLINE_S) as client:
        client.follow("leak")
        client.stop()
        client.delete("leak")
        assert launch.wait(DEADLINE_S) == 1
        until(lambda: has_ended(process), "the job's process to end")
        assert client.jobs() == []
