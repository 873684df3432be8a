"""A failed job stays failed when a server restarts, until its owner continues it."""

from __future__ import annotations

import json

import pytest

from tests.support.processes.cluster import Cluster, until
from tests.support.processes.servers import kill, start
from tests.support.workloads.held_line import HeldLine


@pytest.mark.long
@pytest.mark.parametrize(("servers", "logs_gradients"), [(1, False), (1, True), (2, False), (2, True)])
def test_a_failed_job_stays_failed_until_it_is_resumed(cluster: Cluster, servers: int, logs_gradients: bool) -> None:
    line = HeldLine(cluster, servers)
    line.fail.touch()
    line.submit("job", logs_gradients=logs_gradients)
    line.wait_for("job", "failed")
    line.fail.unlink()
    for _ in range(2):
        line.kill_servers()
        status = json.loads(line.run("status", "--json"))
        assert status["state"] == "failed"
        assert "the model was told to fail" in status["reason"]

    line.hold.touch()
    line.run("resume", "job")
    line.kill_servers()
    assert line.states() == {"job": "train"}
    line.hold.unlink()
    line.wait_for("job", "done")
    line.check_result("job")


def test_the_same_command_continues_a_failed_job_after_a_restart(cluster: Cluster) -> None:
    line = HeldLine(cluster)
    command = "train", line.job_file("job"), "--name", "job", "--run", "run"
    line.fail.touch()
    assert "the model was told to fail" in line.run(*command, status=2)
    line.fail.unlink()
    line.kill_servers()
    assert line.states() == {"job": "failed"}
    line.run(*command)
    line.check_result("job")


@pytest.mark.long
def test_a_failed_script_does_not_run_again_until_it_is_resumed(cluster: Cluster) -> None:
    runs = cluster.folder / "runs.txt"
    (cluster.folder / "broken.py").write_text(f"open({str(runs)!r}, 'a').write('x')\nraise SystemExit(7)\n")
    server = start(cluster)
    cluster.worker(server, "w", "--accept-code")
    assert cluster.run("cli", "launch", "--server", server.address, "--name", "job", "broken.py")[0] == 7
    reason, before = server.status().reason, runs.read_text()
    kill(server.process)
    server = start(cluster, server.address)
    assert (server.status().state, server.status().reason) == ("failed", reason)
    assert runs.read_text() == before
    assert cluster.run("cli", "resume", "job", "--server", server.address)[0] == 0
    until(lambda: runs.read_text() != before and server.status().state == "failed", "the script to run again")


@pytest.mark.long
def test_a_failure_that_the_disk_cannot_record_is_retried_after_a_restart(cluster: Cluster) -> None:
    line = HeldLine(cluster)
    line.hold.touch()
    line.fail.touch()
    line.submit("job")
    line.wait_for("job", "train")
    obstacle = line.folder / "state-0" / "jobs.json.partial"
    obstacle.mkdir()
    line.hold.unlink()
    line.wait_for("job", "failed")
    assert "the failure of the job is not saved" in cluster.logs()
    obstacle.rmdir()
    line.fail.unlink()
    line.kill_servers()
    line.wait_for("job", "done")
    line.check_result("job")
