"""What one process of a script can do to another one through a real server."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any, NamedTuple

import pytest

from paramserver.client.script import job_of
from paramserver.torch.loop.replica.replica import Replica
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1.paramserver_pb2_grpc import WorkerServiceStub
from paramserver.wire.transport.features import FEATURES, PROTOCOL
from paramserver.wire.transport.framing import encode
from paramserver.wire.transport.grpc_channels import open_channel
from paramserver.wire.transport.tcp import TOKEN_ID_BYTES, open_connection
from paramserver.worker.all_reduce.network import machine_id
from tests.support.processes.cluster import DEADLINE_S, Cluster, Control
from tests.support.processes.raw_worker import RawWorker
from tests.support.processes.servers import start_servers
from tests.support.security.named_keys import add, revoke, using


class Script(NamedTuple):
    control: Control
    #: The name of a real process.
    honest: str
    #: A process with the key "lent", and its first message.
    hostile: RawWorker
    join: pb.Join
    key: str


@pytest.fixture
def script(cluster: Cluster) -> Iterator[Script]:
    (control,) = start_servers(cluster, 1)
    loop, key = pb.Loop(shards=2, codec="full", save_every_s=60), add(control, "lent", "worker")
    honest = Replica(control.address, loop, None, job_of("train.py", is_running=True))
    try:
        honest.enter()
        join = pb.Join(protocol=PROTOCOL, worker="hostile", features=FEATURES, loop=loop)
        join.loop.round, join.loop.machine = 0, machine_id()
        with using(key), open_channel(control.address) as channel:
            report = pb.ReportRequest(worker="lent", job_id=loop.job_id, attempt=1)
            report.processes.add(name="hostile")
            reports: Any = WorkerServiceStub(channel)  # type: ignore[no-untyped-call]
            reports.Report(report, timeout=DEADLINE_S)
            hostile = RawWorker(control, "hostile", join)
        with closing(hostile):
            hostile.send(join=join)
            hostile.until("job")
            yield Script(control, honest._caller.process, hostile, join, key)
    finally:
        honest.leave()


@pytest.mark.parametrize(
    "cause", ["revoked key", "comes back", "other stream", pytest.param("lost server", marks=pytest.mark.long)]
)
def test_a_connection_between_processes_ends_with_their_streams(script: Script, cause: str) -> None:
    script.hostile.send(peer=pb.Peer(process=script.honest, call=True))
    answer = script.hostile.until("peer").peer
    assert (answer.process, answer.is_local) == (script.honest, True)
    with socket.create_connection(("127.0.0.1", answer.invitation.port), DEADLINE_S) as connected, ExitStack() as stack:
        connected.sendall(answer.invitation.token[:TOKEN_ID_BYTES])
        connection = open_connection(connected, answer.invitation.token, is_server=False)
        greeting = encode(pb.TrainResponse(peer=pb.Peer(reads=False)))
        connection.write([len(greeting).to_bytes(4, "little") + greeting])
        assert connected.recv(4096)
        if cause == "revoked key":
            revoke(script.control, "lent")
        elif cause == "comes back":
            script.hostile.send(leave=pb.Leave(comes_back=True))
            script.hostile.status_code()
            successor = stack.enter_context(closing(RawWorker(script.control, "hostile")))
        elif cause == "other stream":
            with using(script.key):
                successor = stack.enter_context(closing(RawWorker(script.control, "hostile")))
        else:
            script.control.process.kill()

        def answer_pings() -> None:
            for _ in range(10):
                if not connected.recv(4096):
                    raise ConnectionError
                connection.write([bytes(4)])

        with pytest.raises(ConnectionError):
            answer_pings()
        if cause in ("comes back", "other stream"):
            successor.send(leave=pb.Leave())
            assert not successor.status_code()[1], "the connection has lasted until the new stream timed out"


@pytest.mark.parametrize(("message", "size"), [(pb.Peer(left=True), 0), (pb.Peer(piece=pb.Piece()), 3 << 20)])
def test_the_server_passes_on_only_what_a_process_may_send(script: Script, message: pb.Peer, size: int) -> None:
    message.process = script.honest
    script.hostile.send(bytes(size), peer=message)
    script.hostile.send(leave=pb.Leave())
    assert "does not pass on" in script.hostile.status_code()[1]


def test_another_key_cannot_take_the_name_of_a_process(script: Script) -> None:
    with closing(RawWorker(script.control, "hostile", script.join)) as other:
        other.send(join=script.join)
        other.send(leave=pb.Leave())
        assert "is taken" in other.status_code()[1]


def test_a_worker_outside_the_job_cannot_speak_under_the_name_of_a_process(script: Script) -> None:
    with using(script.key), closing(RawWorker(script.control, "hostile")) as other:
        # The relay would end the stream for this message.
        other.send(peer=pb.Peer(process=script.honest, left=True))
        other.send(leave=pb.Leave())
        assert not other.status_code()[1]
