"""Restarts, custom methods and earlier jobs work the same on one server and on several."""

from __future__ import annotations

import pytest

from paramserver import Client
from paramserver.wire.job.schema import Job
from tests.support.jobs import make_job
from tests.support.processes.cluster import DEADLINE_S, Cluster
from tests.support.processes.servers import Servers, partitioned
from tests.support.workloads.partition_job import slow_job
from tests.support.workloads.resumed_job import finish, job_of, pushes, undisturbed

METHODS = """
class Close:
    def may_start(self, shard, clocks, rng):
        return clocks[shard] - clocks.min() <= 2

class Faulty:
    def may_start(self, shard, clocks, rng):
        return 1 / 0

class Descent:
    def update(self, theta, gradient, state, step, rng):
        return theta - step.learning_rate * gradient
"""


def start(cluster: Cluster, count: int) -> Servers:
    """Start servers that may load the classes in methods.py, and a worker."""
    (cluster.folder / "methods.py").write_text(METHODS)
    servers = Servers(cluster, count, keep=True, arguments=("--base", str(cluster.folder)))
    servers.workers("a")
    return servers


@pytest.mark.long
@pytest.mark.parametrize(("count", "is_changed"), [(1, True), (2, True), (2, False)])
def test_a_killed_server_continues_with_a_custom_mode(cluster: Cluster, count: int, is_changed: bool) -> None:
    servers, mode = start(cluster, count), "methods.py:Close"
    tables = slow_job(cluster, train__steps=10**6, train__mode=mode)
    servers.coordinator.submit(partitioned(tables, count))
    servers.coordinator.when(lambda status: status.version > 10)
    with Client(servers.coordinator.address) as client:
        if is_changed:
            client.set(max_delay=50)
        saved = client.checkpoint().version
    servers.kill(0)
    status = servers.coordinator.when(lambda status: bool(status.workers) and status.workers[0].pushes > 10)
    assert (Job.from_json(status.job_json).train.mode, status.version > saved) == (mode, True)


@pytest.mark.exhaustive
@pytest.mark.parametrize("count", [1, 2])
def test_an_error_in_a_custom_mode_fails_the_job_and_names_its_line(cluster: Cluster, count: int) -> None:
    servers = start(cluster, count)
    servers.coordinator.submit(partitioned(slow_job(cluster, train__mode="methods.py:Faulty"), count))
    last = servers.coordinator.finish_across_restarts()
    assert (last.state, last.failure) == ("failed", "model")
    assert last.reason == "methods.py:Faulty.may_start raised ZeroDivisionError: division by zero (line 8)"
    # The server logs the user's traceback, which the fixture would treat as a failure.
    for process in cluster.processes:
        process.kill()
        process.wait()
    for log in cluster.folder.glob("*.log"):
        log.unlink()


def test_an_earlier_result_needs_none_of_the_users_code(cluster: Cluster) -> None:
    servers = start(cluster, 1)
    job = make_job(train={"steps": 5, "mode": "methods.py:Close"}, optimizer={"name": "methods.py:Descent"})
    with Client(servers.coordinator.address, DEADLINE_S) as client:
        client.submit(job.in_folder(cluster.folder), job_id="first")
        expected = finish(client)
        client.submit(make_job(train={"steps": 1}), job_id="second")
        finish(client)
        (cluster.folder / "methods.py").unlink()
        servers.kill(0)
        client.follow("first")
        assert finish(client) == expected


@pytest.mark.long
def test_an_earlier_job_on_several_servers_is_fetched_and_continued(cluster: Cluster) -> None:
    servers, folder = start(cluster, 2), cluster.folder
    with Client(servers.coordinator.address, DEADLINE_S) as client:
        client.submit(job_of(folder, 5, 2), job_id="first")
        finish(client)
        client.submit(job_of(folder, 1, 2), job_id="second")
        finish(client)
        servers.kill(1)
        servers.kill(0)
        client.follow("first")
        assert finish(client) == undisturbed(folder, 5)
        assert client.resume("first", settings=job_of(folder, 8, 2), state=None)
        assert finish(client) == undisturbed(folder, 8)
        assert pushes(client) == 2 * 3


def test_a_part_of_the_parameters_is_not_served_as_the_whole(cluster: Cluster) -> None:
    servers = start(cluster, 2)
    servers.coordinator.train(partitioned(slow_job(cluster, train__steps=2), 2))
    servers.coordinator.process.terminate()
    servers.coordinator.process.wait()
    status, said = cluster.run("server", "--listen", "127.0.0.1:0", "--state", str(cluster.folder / "state-0"))
    assert status
    assert "was saved by 2 servers, but this server is one of 1" in said
