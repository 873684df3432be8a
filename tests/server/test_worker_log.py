"""The server's log has one line for each worker that joins, leaves or dies, and can be written as JSON."""

from __future__ import annotations

import json
import re
import signal
import socket
from datetime import datetime
from typing import Any

import pytest

from paramserver.v1 import paramserver_pb2 as pb
from tests.support.processes.cluster import DEADLINE_S, Cluster, job_process, signal_family, until
from tests.support.processes.servers import Servers, kill, partitioned
from tests.support.workloads.regression import data, job

JSON = ("--log-format", "json")


def records(cluster: Cluster, log: str = "0-server.log") -> list[dict[str, Any]]:
    *lines, _unfinished = (cluster.folder / log).read_text().split("\n")
    return [json.loads(line) for line in lines]


def events(cluster: Cluster, worker: str) -> list[str]:
    return [each["event"].removeprefix("worker_") for each in records(cluster) if each.get("worker") == worker]


def test_without_a_job_each_worker_has_one_line_for_its_start_and_one_for_its_end(cluster: Cluster) -> None:
    control = cluster.server("127.0.0.1:0", *JSON)
    names = 'stopped\n{"event": "forged"}', "killed", "staying"
    stopped, killed, _ = cluster.workers(control, *names)
    pid = job_process(killed)
    stopped.terminate()
    kill(killed)
    until(lambda: len(control.status().workers) == 1, "the end of two workers")
    control.process.terminate()
    control.process.wait(DEADLINE_S)
    assert [events(cluster, name) for name in names] == [["joined", "left"], ["joined", "died"], ["joined", "left"]]
    (death,) = (each for each in records(cluster) if each.get("event") == "worker_died")
    assert (death["level"], death["host"], death["pid"]) == ("warning", socket.gethostname(), pid)
    assert re.fullmatch(r"127\.0\.0\.1:\d+", death["address"])
    assert death["message"].startswith(f"worker killed at {death['address']} (host {death['host']}, ")
    assert death["key"]
    assert death["message"].endswith(f", key {death['key']}) died: its connection broke")


def test_a_normal_end_on_two_servers_logs_no_warning(cluster: Cluster) -> None:
    data(cluster.folder)
    servers = Servers(cluster, 2)
    workers = servers.workers("a", "b")
    line_search: dict[str, Any] = {
        "task": {"use": "linear_regression"},
        "data": {"source": "builtin:linear", "batch_size": 0, "shards": 8},
    }
    line_search |= {"optimizer": {"name": "lbfgs"}}
    assert servers.coordinator.train(partitioned(line_search, 2)).state == "done"
    servers.coordinator.submit(partitioned(job(train__steps=10**8), 2))
    servers.coordinator.when(lambda status: status.state == "train" and status.version > 10)
    servers.coordinator.stub.Stop(pb.StopRequest())
    for process in (*workers, *(control.process for control in reversed(servers.controls))):
        process.terminate()
        process.wait(DEADLINE_S)
    assert " WARNING " not in cluster.logs()


def test_a_coordinator_warns_only_if_a_follower_stays_away(cluster: Cluster) -> None:
    cluster.server("127.0.0.1:0", "--partition", "0/2", "--peers", f"127.0.0.1:{cluster.port()}", *JSON)
    (warning,) = until(lambda: [each for each in records(cluster) if each["level"] == "warning"], "the warning")
    assert warning["message"].endswith("trying to reach all servers again")
    waited = datetime.fromisoformat(warning["time"]) - datetime.fromisoformat(records(cluster)[0]["time"])
    assert waited.total_seconds() > 2


@pytest.mark.long
def test_a_worker_whose_lease_expires_dies_once_and_may_join_again(cluster: Cluster) -> None:
    data(cluster.folder)
    control = cluster.server("127.0.0.1:0", *JSON)
    (worker,) = cluster.workers(control, "w0")
    control.submit(job(train__steps=10**8, server__lease_s=2))

    def freeze_after_a_step() -> None:
        version = control.status().version
        control.when(lambda status: status.version > version + 1)
        signal_family(worker, signal.SIGSTOP)
        control.when(lambda status: status.workers[0].state == "silent")

    freeze_after_a_step()
    assert " died: it was silent for " in cluster.logs()
    signal_family(worker, signal.SIGCONT)
    freeze_after_a_step()
    kill(worker)
    control.when(lambda status: not status.workers)
    # On a busy machine, the lease may have expired more often.
    found = events(cluster, "w0")
    assert found == ["joined", "died"] * max(2, len(found) // 2)


def test_the_last_error_of_a_server_or_a_worker_is_json_too(cluster: Cluster) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        _, said = cluster.run("server", "--listen", f"127.0.0.1:{taken.getsockname()[1]}", *JSON)
    (line,) = map(json.loads, said.splitlines())
    assert (line["level"], line["message"][:16]) == ("critical", "cannot listen on")
    _, said = cluster.run("worker", "--server", "unix:nobody", "--connect-timeout", "0", *JSON)
    assert [json.loads(line)["level"] for line in said.splitlines()][-1] == "critical"


def test_the_computing_processes_of_a_worker_log_in_its_format(cluster: Cluster) -> None:
    data(cluster.folder)
    (cluster.folder / "model.py").write_text("import warnings\n\nwarnings.warn('mind the gap')\n\n\nclass Model: ...\n")
    control = cluster.server()
    cluster.worker(control, "w0", "--processes", "2", *JSON)
    control.submit(job(task__use="model.py:Model"))
    control.finish()
    assert any("mind the gap" in each["message"] for each in records(cluster, "1-worker.log"))
