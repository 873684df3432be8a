"""How the data channel between a hand-written worker and a real server opens, and every way in which it closes."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest

import paramserver as ps
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.transport import shared_memory as sharing
from paramserver.wire.transport.features import PROTOCOL
from paramserver.wire.transport.tcp import TOKEN_ID_BYTES, connection_id, open_connection
from tests.support.processes.cluster import Cluster, Control, until
from tests.support.processes.open_files import open_files
from tests.support.processes.raw_worker import RawWorker
from tests.support.processes.servers import start
from tests.support.storage.file_size_limit import resource_limit

pytestmark = pytest.mark.skipif(not sharing.AVAILABLE, reason="this system has no memory to share")


@pytest.fixture(scope="module")
def control(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Control]:
    cluster = Cluster(tmp_path_factory.mktemp("pipes"))
    yield cluster.server()
    cluster.end()


class DataChannelWorker(RawWorker):
    """Moves to the data channel right after the welcome."""

    def __init__(self, control: Control, program: str = "") -> None:
        super().__init__(control, "raw", pb.Join())
        self.send(join=pb.Join(protocol=PROTOCOL, worker="raw", program=program))
        self.welcome = self.expect("welcome").welcome
        connected = socket.create_connection(("127.0.0.1", self.welcome.port), timeout=10)
        connected.sendall(self.welcome.token[:TOKEN_ID_BYTES])
        self.connection = open_connection(connected, self.welcome.token, is_server=False)
        self.send(move=pb.Move())
        assert self.until("moved").moved.done

    def write(self, data: bytes) -> None:
        self.write_bytes(len(data).to_bytes(4, "little") + data)

    def write_bytes(self, data: bytes) -> None:
        left = memoryview(data)
        while left or self.connection.unsent:
            left = left[self.connection.write([left]) :]

    def close(self) -> None:
        self.connection.close()
        super().close()


def count_data_channels(control: Control, port: int) -> int:
    """Return how many data channels the server holds open."""
    found = open_files(control.process.pid)
    lines = [line.split() for line in Path(f"/proc/{control.process.pid}/net/tcp").read_text().splitlines()[1:]]
    own = {f"socket:[{line[9]}]" for line in lines if line[1].endswith(f":{port:04X}") and line[3] != "0A"}
    return sum(each in own for each in found)


@pytest.fixture
def worker(control: Control) -> Iterator[DataChannelWorker]:
    """A worker that has moved to the data channel. After it leaves, the server must have closed that channel."""
    before = count_data_channels(control, 0)
    worker = DataChannelWorker(control)
    port = worker.welcome.port
    assert count_data_channels(control, port) > before
    yield worker
    worker.close()
    until(lambda: not control.status().workers, "the worker to be gone")
    until(lambda: count_data_channels(control, port) == before, "the descriptors to be closed")


def test_a_leave_on_the_data_channel_ends_the_stream_cleanly(worker: DataChannelWorker) -> None:
    worker.write(pb.TrainRequest(heartbeat=pb.Heartbeat()).SerializeToString())
    worker.write(pb.TrainRequest(leave=pb.Leave(reason="enough")).SerializeToString())
    assert worker.status_code()[0] is grpc.StatusCode.OK


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (b"\xff\xff\xff\xff", "is not a TrainRequest"),
        (pb.TrainRequest(slot=pb.Slot(number=0)).SerializeToString(), "without sharing memory"),
    ],
)
def test_an_invalid_message_on_the_data_channel_is_reported_on_the_stream(
    control: Control, worker: DataChannelWorker, data: bytes, said: str
) -> None:
    job = {"task": {"use": "somebody:Elses"}, "data": {"source": "nowhere"}}
    control.submit(job)
    pull = pb.PullWork(job_id=control.status().job_id)
    worker.write(pb.TrainRequest(pull=pull).SerializeToString())
    worker.write(data)
    code, details = worker.status_code()
    control.stub.Stop(pb.StopRequest(), timeout=10)
    assert code is grpc.StatusCode.FAILED_PRECONDITION
    assert said in details


def test_a_worker_in_the_middle_of_a_message_does_not_count_as_silent(control: Control) -> None:
    worker = DataChannelWorker(control)
    control.submit({"task": {"use": "somebody:Elses"}, "data": {"source": "nowhere"}})
    worker.write(pb.TrainRequest(pull=pb.PullWork(job_id=control.status().job_id)).SerializeToString())

    def silent_s() -> float:
        [raw] = control.status().workers
        return raw.silent_s

    until(lambda: silent_s() > 0.5, "the worker to be silent for a while")
    worker.write_bytes((1 << 24).to_bytes(4, "little"))

    def is_heard() -> bool:
        # The server checks its connections once a second, so bytes must keep coming.
        worker.write_bytes(bytes(1 << 13))
        return silent_s() < 0.4

    until(is_heard, "the server to hear that a message is on its way")
    control.stub.Stop(pb.StopRequest(), timeout=10)
    worker.close()
    until(lambda: not control.status().workers, "the worker to be gone")


def test_a_message_on_the_stream_after_the_move_to_the_data_channel_ends_the_stream(worker: DataChannelWorker) -> None:
    worker.send(heartbeat=pb.Heartbeat())
    code, details = worker.status_code()
    assert code is grpc.StatusCode.FAILED_PRECONDITION
    assert "moved to another channel" in details


def test_the_move_to_the_data_channel_does_not_wait_for_the_write_ahead_log(cluster: Cluster) -> None:
    """If the log held `Moved` back, it would later arrive on the channel, which the worker does not read yet."""
    control = start(cluster)
    theta = {"w": np.zeros(3)}
    settings: dict[str, Any] = {"workers": 1, "steps": 2, "learning_rate": 1, "mode": "async", "durability": "log"}
    with ps.connect(control.address, "j", rank=None, init=theta, **settings) as server, ThreadPoolExecutor() as threads:
        steps = server.steps()
        next(steps)
        resource_limit(control.process.pid, 0)
        pushing = threads.submit(server.push, theta)
        try:
            status = control.when(lambda s: "training waits" in s.durability)
            worker = DataChannelWorker(control, program=status.job_id)
        finally:
            resource_limit(control.process.pid, -1)
        # The limit also applies to the server's log. If it ended while a line fails, the log would get a traceback.
        worker.close()
        pushing.result()


def test_a_server_that_cannot_access_the_memory_of_a_worker_uses_no_shared_memory(control: Control) -> None:
    worker = RawWorker(control, "raw", pb.Join())
    worker.send(join=pb.Join(protocol=PROTOCOL, worker="raw"))
    control.submit({"task": {"use": "somebody:Elses"}, "data": {"source": "nowhere"}})
    worker.send(pull=pb.PullWork(job_id=control.status().job_id))
    worker.send(slot=pb.Slot(number=0))
    code, details = worker.status_code()
    control.stub.Stop(pb.StopRequest(), timeout=10)
    assert code is grpc.StatusCode.FAILED_PRECONDITION
    assert "without sharing memory" in details
    worker.close()


@pytest.mark.parametrize(("is_near", "is_honest"), [(True, True), (True, False), (False, True)])
def test_only_a_local_connection_is_unencrypted(control: Control, is_near: bool, is_honest: bool) -> None:
    """A proxy would make the worker see another address than the server."""
    worker = RawWorker(control, "raw", pb.Join())
    worker.send(join=pb.Join(protocol=PROTOCOL, worker="raw"))
    welcome = worker.expect("welcome").welcome
    memory = sharing.MemorySocket.connect(welcome.memory_secret) if is_near else None
    assert (memory is not None) == is_near
    with socket.create_connection(("127.0.0.1", welcome.port), timeout=10) as connected:
        connected.sendall(welcome.token[:TOKEN_ID_BYTES])
        identity = connection_id(connected, is_server=False)
        worker.send(move=pb.Move(connection=identity if is_honest else identity.replace("127.0.0.1", "127.0.0.2")))
        moved = worker.until("moved").moved
        assert (moved.done, moved.plain) == (True, is_near and is_honest)
    worker.close()
    until(lambda: not control.status().workers, "the worker to be gone")


@pytest.mark.long
def test_a_connection_without_a_valid_ticket_is_refused(control: Control) -> None:
    worker = DataChannelWorker(control)
    for token in (b"x" * 16, worker.welcome.token[:TOKEN_ID_BYTES], b"short"):
        with socket.create_connection(("127.0.0.1", worker.welcome.port), timeout=10) as stranger:
            stranger.sendall(token)
            assert stranger.recv(1) == b""
    worker.write(pb.TrainRequest(leave=pb.Leave()).SerializeToString())
    assert worker.status_code()[0] is grpc.StatusCode.OK
    worker.close()


@pytest.mark.long
def test_a_worker_that_has_not_connected_to_the_data_channel_continues_on_the_stream(control: Control) -> None:
    worker = RawWorker(control, "raw", pb.Join())
    worker.send(join=pb.Join(protocol=PROTOCOL, worker="raw"))
    worker.send(move=pb.Move())
    assert not worker.until("moved").moved.done
    worker.send(leave=pb.Leave())
    assert worker.status_code()[0] is grpc.StatusCode.OK
    worker.close()


@pytest.mark.long
def test_a_broken_data_channel_ends_the_stream_so_that_the_worker_reconnects(control: Control) -> None:
    worker = DataChannelWorker(control)
    worker.connection.close()
    code, details = worker.status_code()
    assert code is grpc.StatusCode.UNAVAILABLE
    assert "the data channel's connection broke" in details
    worker.close()


def test_a_data_port_in_use_is_named_and_nothing_is_served(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        status, said = cluster.run("server", "--listen", "127.0.0.1:0", "--data-port", str(port))
    assert status == 2
    assert f"cannot listen for tensors on 127.0.0.1:{port}: Address already in use" in said
    cluster.end()
