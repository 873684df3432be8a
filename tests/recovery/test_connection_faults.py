"""Training continues when a proxy corrupts or silently drops connections, and when connections are idle."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from paramserver import Client
from paramserver.client.connection import retry
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.transport.features import PROTOCOL
from tests.support.processes.cluster import Cluster, Control, until
from tests.support.processes.forked import Forked, Process
from tests.support.processes.impatient import DESCRIPTORS
from tests.support.processes.proxy import Proxy
from tests.support.processes.raw_worker import RawWorker
from tests.support.workloads.regression import SLOW, data, job


class ImpatientCluster(Cluster):
    """See `impatient`."""

    def start(self, part: str, *arguments: str) -> Process:
        return self._start(Forked, part, "-P", "-m", "tests.support.processes.impatient", part, *arguments)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    found = ImpatientCluster(tmp_path)
    data(tmp_path)
    (tmp_path / "slow.py").write_text(SLOW, encoding="utf-8")
    yield found
    found.end()


@pytest.fixture
def control(cluster: Cluster) -> Control:
    return cluster.server("127.0.0.1:0", "--state", str(cluster.folder / "state"))


def data_port(control: Control) -> int:
    """Return the number of the server's data port, as a worker learns it."""
    worker = RawWorker(control, "curious", pb.Join())
    worker.send(join=pb.Join(protocol=PROTOCOL, worker="curious"))
    port = worker.expect("welcome").welcome.port
    worker.close()
    until(lambda: not control.status().workers, "the worker to be gone")
    return port


@pytest.fixture
def proxy(control: Control) -> Iterator[Proxy]:
    with Proxy(int(control.address.rsplit(":", 1)[1]), data_port(control)) as found:
        yield found


def worker(cluster: Cluster, control: Control, proxy: Proxy, *arguments: str) -> Process:
    """Start a worker that reaches the server through the proxy."""
    started = cluster.start(
        "worker", "--server", proxy.address, "--name", "far", "--base", str(cluster.folder), *arguments
    )
    control.joined("far")
    until(lambda: "use port" in cluster.logs(), "the data channel")
    return started


def test_a_proxy_sees_no_plain_text_even_if_worker_and_server_share_memory(
    cluster: Cluster, control: Control, proxy: Proxy
) -> None:
    worker(cluster, control, proxy)
    last = control.train(job(train__steps=20))
    assert last.bytes_received == 0, "the gradients were in shared memory"
    assert proxy.seen
    assert b"linear_regression" not in proxy.seen


@pytest.mark.long
def test_each_corrupted_packet_costs_one_connection_and_does_not_change_the_result(
    cluster: Cluster, control: Control, proxy: Proxy
) -> None:
    started = worker(cluster, control, proxy, "--transport", "stream")
    tables = job(task__use="slow.py:Slow", train__steps=50)
    control.train(tables)
    expected = control.bits()
    cluster.gate.hold(15)
    control.submit(tables)
    faults = [("change", True), ("change", False), ("lose", True), ("lose", False)]
    for number, (fault, to_server) in enumerate(faults, start=1):
        control.when(lambda status, version=10 * number: status.version >= version)
        proxy.damage(fault, to_server)
        cluster.gate.hold(10 * number + 15)
        until(lambda count=number: proxy.data_channels == 1 + count, f"a new connection after {fault}")
    last = control.finish()
    assert (last.state, control.bits()) == ("done", expected), last.reason
    assert started.poll() is None


@pytest.mark.long
def test_a_silently_dropped_data_channel_is_replaced_before_the_next_job(
    cluster: Cluster, control: Control, proxy: Proxy
) -> None:
    worker(cluster, control, proxy)
    proxy.forget(carries_tensors=True)
    until(lambda: proxy.data_channels == 2, "the worker to connect again")
    control.train(job(train__steps=20))


@pytest.mark.long
def test_a_client_reconnects_after_its_connection_was_silently_dropped(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    quick = {"grpc.keepalive_time_ms": 500, "grpc.http2.ping_timeout_ms": 500}
    monkeypatch.setattr(
        retry, "_CHANNEL_OPTIONS", tuple((name, quick.get(name, value)) for name, value in retry._CHANNEL_OPTIONS)
    )
    with Client(proxy.address, timeout_s=30) as client:
        assert client.status().state == "idle"
        proxy.forget(carries_tensors=False)
        assert client.status().state == "idle"


@pytest.mark.long
def test_a_client_follows_its_job_despite_a_corrupted_packet(cluster: Cluster, control: Control, proxy: Proxy) -> None:
    cluster.workers(control, "near")
    cluster.gate.hold(99)
    control.submit(job(task__use="slow.py:Slow", train__steps=100))
    with Client(proxy.address, timeout_s=30) as client:
        states = []
        for update in client.watch():
            if len(states) == 1:
                proxy.damage("change", to_server=False, carries_tensors=False)
            elif len(states) > 1 and not proxy.is_about_to_damage:
                cluster.gate.hold(100)
            states.append(update.status.state)
    assert states[-1] == "done"
    assert not proxy.is_about_to_damage


@pytest.mark.long
def test_idle_connections_stop_neither_snapshots_nor_clients(cluster: Cluster, control: Control) -> None:
    cluster.workers(control, "near")
    control.submit(job(task__use="slow.py:Slow", train__steps=10**6))
    control.when(lambda status: status.version > 0)
    host, port = control.address.rsplit(":", 1)
    with contextlib.ExitStack() as idle:
        for _ in range(2 * DESCRIPTORS):
            idle.enter_context(socket.create_connection((host, int(port)), timeout=10))
        assert control.stub.Snapshot(pb.SnapshotRequest(), timeout=10).version > 0
        with Client(control.address, timeout_s=30) as late:
            assert late.status().state == "train"
            late.stop()
