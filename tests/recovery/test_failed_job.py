"""A failed job stays failed when a server restarts, until its owner continues it."""

from __future__ import annotations

import json

import pytest

from tests.support.processes.cluster import Cluster, until
from tests.support.workloads.held_line import MODEL, HeldLine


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
def test_a_job_that_fails_before_its_first_theta_does_not_run_again_until_it_is_resumed(cluster: Cluster) -> None:
    line = HeldLine(cluster)
    runs = line.folder / "runs.txt"
    failure = f"open({str(runs)!r}, 'a').write('x'); raise ValueError('no first θ')"
    model = MODEL.replace("return {self.word: np.zeros(batch.x.shape[1])}", failure)
    (line.folder / "line.py").write_text(model, encoding="utf-8")
    line.submit("job")
    line.wait_for("job", "failed")
    reason, before = line.servers.coordinator.status().reason, runs.read_text()
    assert "no first θ" in reason
    line.kill_servers()
    line.servers.coordinator.joined("w")
    status = line.servers.coordinator.status()
    assert (status.state, status.reason) == ("failed", reason)
    assert runs.read_text() == before
    line.run("resume", "job")
    until(lambda: runs.read_text() != before and line.states() == {"job": "failed"}, "the job to run again")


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
