"""θ partitioned over several servers matches a single server bit for bit, whichever process is killed."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver import Client
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ParamserverError, RequestError
from paramserver.wire.job.schema import Job
from tests.support.processes.cluster import Cluster, Control, until
from tests.support.processes.manual_worker import ManualWorker
from tests.support.processes.servers import Servers, partitioned
from tests.support.workloads.partition_job import STEPS, slow_job
from tests.support.workloads.regression import data, job


def undisturbed(cluster: Cluster, tables: dict[str, Any]) -> bytes:
    """Return the parameter bytes of a fault-free run with one server and one worker."""
    control = cluster.server()
    (worker,) = cluster.workers(control, "alone")
    control.train(tables)
    bits = control.bits()
    for process in (worker, control.process):
        process.terminate()
        process.wait()
    return bits


def has_snapshot(coordinator: Control) -> bool:
    """Take a snapshot on all servers, if all are connected."""
    try:
        with Client(coordinator.address) as client:
            return client.checkpoint().version > 0
    except RequestError:
        return False


@pytest.mark.long
def test_killing_servers_and_workers_does_not_change_the_result(cluster: Cluster) -> None:
    tables = slow_job(cluster)
    expected = undisturbed(cluster, tables)
    servers = Servers(cluster, 3, keep=True)
    workers = dict(zip("ab", servers.workers(*"ab"), strict=True))
    cluster.gate.hold(STEPS - 1)
    servers.coordinator.submit(partitioned(tables, 3))
    victims: tuple[int | str, ...] = (2, "a", 0, "b", 1)
    for number, victim in enumerate(victims, start=1):
        version = number * STEPS // (len(victims) + 1)
        servers.coordinator.when(lambda s, v=version: s.version >= v)
        if isinstance(victim, int):
            until(lambda: has_snapshot(servers.coordinator), "a snapshot on all servers")
            servers.kill(victim)
        else:
            workers[victim].kill()
            workers[victim].wait()
            workers[victim] = servers.worker(victim)
    cluster.gate.open()
    last = servers.coordinator.finish_across_restarts()
    assert (last.state, last.version) == ("done", STEPS), last.reason
    with Client(servers.coordinator.address) as client:
        theta, _ = client.pull()
    assert b"".join(tensor.tobytes() for tensor in theta.values()) == expected
    assert cluster.logs().count("continues at version 0") == 0


@pytest.mark.long
def test_a_backup_worker_a_switched_policy_and_a_stop_reach_all_servers(cluster: Cluster) -> None:
    tables = slow_job(cluster, train__backup_workers=1, train__steps=10_000)
    servers = Servers(cluster, 2, keep=True)
    servers.workers("a", "b", "c")
    coordinator = servers.coordinator
    coordinator.submit(partitioned(tables, 2))
    coordinator.when(lambda s: s.version >= 20)
    with Client(coordinator.address) as client:
        for backups in (0, 2, 0):
            version = client.status().version
            assert client.set(backup_workers=backups).job.train.backup_workers == backups
            coordinator.when(lambda s, v=version: s.version >= v + 50)
        found = client.checkpoint()
        assert found.version >= version
        theta, version = client.pull()
        assert version >= found.version
        assert {name: value.shape for name, value in theta.items()} == {"w": (3,), "b": (1,)}
        stopped = client.stop()
        assert client.status().state == "stopped"
        after, version = client.pull()
        assert version == stopped
        until(lambda: [p.version for p in client.status().partitions] == [stopped, stopped], "the second server")
        # The state that was reported as saved survives the kill of both servers.
        servers.kill(0)
        servers.kill(1)
        again, version = until(lambda: try_pull(client.pull), "θ after the restart")
    assert version == stopped
    assert all(np.array_equal(after[name], again[name]) for name in after)


def try_pull(pull: Any) -> Any:
    try:
        return pull()
    except ParamserverError:
        return None


@pytest.mark.long
def test_messages_between_servers_and_to_workers_use_data_channels(cluster: Cluster) -> None:
    servers = Servers(cluster, 2)
    servers.workers("streaming", transport="stream")
    servers.workers("old", transport="grpc")
    # A worker has joined before it moves to its data channels.
    until(lambda: all(f"messages for {each.address} use port" in cluster.logs() for each in servers.controls), "both")
    said = cluster.logs()
    assert f"messages to partition 1 at {servers.controls[1].address} use port" in said
    for control in servers.controls:
        assert said.count(f"messages for {control.address} use port") == 1


@pytest.mark.long
def test_a_job_without_snapshots_fails_when_a_server_dies(cluster: Cluster) -> None:
    tables = slow_job(cluster, train__steps=10**6)
    servers = Servers(cluster, 2)
    servers.workers("a")
    servers.coordinator.submit(partitioned(tables, 2))
    servers.coordinator.when(lambda s: s.version >= 10)
    servers.kill(1)
    last = servers.coordinator.finish_across_restarts()
    assert last.state == "failed"
    assert f"no server answers at {servers.controls[1].address}" in last.reason
    assert "nothing of the job is kept" in last.reason
    servers.coordinator.when_open()
    assert servers.coordinator.train(partitioned({**tables, "train": {"steps": 3}}, 2)).version == 3


@pytest.mark.long
def test_a_worker_that_expects_another_partition_is_refused(cluster: Cluster) -> None:
    data(cluster.folder)
    servers = Servers(cluster, 2)
    first, second = servers.controls
    for server, expected in (
        (first.address, "this is partition 0 of 2, but the worker expects a server that holds all of θ"),
        (second.address, "this is partition 1 of 2, but the worker expects a server that holds all of θ"),
        (f"{second.address},{first.address}", "this is partition 0 of 2, but the worker expects partition 1 of 2"),
        (f"{first.address},{second.address},{second.address}", "but the worker expects partition 1 of 3"),
    ):
        status, said = cluster.run("worker", "--server", server, "--name", "lost")
        assert status == 1
        assert expected in said
    with Client(second.address) as client, pytest.raises(RequestError, match="name the coordinator, partition 0"):
        client.submit(Job.from_dict(job()))
    # Servers that are running know their number, whatever the job says.
    for server, count, asked in ((first, 2, 1), (cluster.server(), 1, 2)):
        with Client(server.address) as client:
            client.submit(Job.from_dict(partitioned(job(), asked)))
            assert Job.from_json(client.status().job_json).server.servers == count
    wrong = cluster.server("127.0.0.1:0", "--partition", "0/3", "--peers", f"{second.address},{second.address}")
    until(lambda: "the coordinator takes it for partition" in wrong.status().reason, "the complaint")
    status, said = cluster.run("server", "--partition", "2/2")
    assert (status, "'2/2' is not I/K" in said) == (2, True)
    status, said = cluster.run("server", "--partition", "0/2")
    assert (status, "--peers: 0 addresses" in said) == (2, True)


def start_with_manual_worker(cluster: Cluster, name: str) -> tuple[Servers, ManualWorker, pb.Work]:
    """Return two servers, a worker that has sent both the initial θ, (1, 2, 3, 4), and its first work."""
    servers = Servers(cluster, 2)
    tables = partitioned(job(data__shards=1, data__batch_size=0, train__steps=2, train__dtype="float64"), 2)
    worker = ManualWorker(servers, name)
    servers.coordinator.submit(tables)
    return servers, worker, worker.begin(np.array([1.0, 2.0, 3.0, 4.0]))


def test_a_worker_that_died_between_two_pushes_has_not_contributed(cluster: Cluster) -> None:
    """One server has received a gradient and the other has not. Then another worker pushes it to both."""
    servers, dying, work = start_with_manual_worker(cluster, "dying")
    dying.push(1, work, np.array([30.0, 40.0]))
    servers.coordinator.when(lambda s: s.partitions[1].bytes_received > 0)
    dying.close()
    servers.coordinator.when(lambda s: not s.workers)
    heir = ManualWorker(servers, "heir")
    heir.main.pull()
    work, values = heir.main.work()
    assert np.frombuffer(values).tolist() == [1.0, 2.0]
    assert heir.fetch(work).tolist() == [3.0, 4.0]
    heir.push(0, work, np.array([10.0, 20.0]))
    assert servers.coordinator.status().version == 0
    heir.push(1, work, np.array([30.0, 40.0]))
    servers.coordinator.when(lambda s: s.version == 1)
    heir.main.pull()
    work, values = heir.main.work()
    theta = np.concatenate([np.frombuffer(values), heir.fetch(work)])
    # Ten samples, and a learning rate of 0.05.
    assert theta.tolist() == pytest.approx([0.95, 1.9, 2.85, 3.8], rel=1e-15)
    heir.close()


def test_a_push_may_request_the_next_version_and_has_no_other_effect_if_there_is_none(cluster: Cluster) -> None:
    _, worker, work = start_with_manual_worker(cluster, "w")
    assert work.in_step
    assert worker.fetch(work, number=1).tolist() == [3.0, 4.0]
    (a,) = work.assignments
    push = {"shard": 0, "term": a.term, "step": a.step, "samples": 10}
    values = np.array([30.0, 40.0]).tobytes()
    worker.other.send(values, push=pb.Push(**push, version=2**64 - 1, number=2))
    assert f"computed at version {2**64 - 1}" in worker.main.until("refusal").refusal.reason
    worker.main.pull()
    work, _ = worker.main.work()
    (a,) = work.assignments
    push["term"] = a.term
    worker.other.send(values, push=pb.Push(**push, version=0, number=3))
    worker.push(0, work, np.array([10.0, 20.0]))
    found, values = worker.other.work()
    assert (found.version, found.number) == (1, 3)
    assert np.frombuffer(values).tolist() == pytest.approx([2.85, 3.8], rel=1e-15)
    worker.close()
