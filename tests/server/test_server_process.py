"""The processes themselves: exit statuses, messages, health check and reflection."""

from __future__ import annotations

import asyncio
import logging
import signal
import socket
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from paramserver import Client, Unreachable
from paramserver.client.connection import retry
from paramserver.server.app import is_worth_logging
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.security.keys import INSECURE, KEY_VARIABLE
from paramserver.worker.identity import WorkerIdentity
from paramserver.worker.job_process import main
from paramserver.worker.session import WorkerSession
from tests.support.command_line import job_process_options, run_cli
from tests.support.jobs import make_job
from tests.support.processes.cluster import DEADLINE_S, Cluster, Control, until
from tests.support.protocol import SERVICES


def test_health_check_and_reflection_answer(cluster: Cluster) -> None:
    control = cluster.server()
    health = health_pb2_grpc.HealthStub(control.channel)
    for service in ("", "paramserver.v1.TrainingService", "paramserver.v1.ControlService"):
        reply = health.Check(health_pb2.HealthCheckRequest(service=service), timeout=10)
        assert reply.status == health_pb2.HealthCheckResponse.SERVING
    stub = reflection_pb2_grpc.ServerReflectionStub(control.channel)
    requests = [
        reflection_pb2.ServerReflectionRequest(list_services=""),
        reflection_pb2.ServerReflectionRequest(file_containing_symbol="paramserver.v1.TrainingService"),
    ]
    services, file = stub.ServerReflectionInfo(iter(requests), timeout=10)
    names = {service.name for service in services.list_services_response.service}
    assert {"paramserver.v1.TrainingService", "paramserver.v1.ControlService", "grpc.health.v1.Health"} <= names
    assert {"paramserver.v1.ProgramService", "paramserver.pullpush.v1.ParameterService"} <= names
    assert SERVICES["TrainingService"].file.serialized_pb in file.file_descriptor_response.file_descriptor_proto


def test_a_peer_may_ping_as_often_as_it_likes(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Workers ping every ten seconds, and may have no other traffic for hours."""
    monkeypatch.setenv(KEY_VARIABLE, INSECURE)
    ping, settings, goaway = 6, 4, 7
    host, port = cluster.server().address.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=10) as connection, connection.makefile("rb") as frames:
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(settings))
        answered = 0
        for number in range(10):
            connection.sendall(frame(ping, number.to_bytes(8, "big")))
            while answered <= number:
                head = frames.read(9)
                kind, payload = head[3], frames.read(int.from_bytes(head[:3], "big"))
                assert kind != goaway, payload
                answered += kind == ping and head[4] == 1 and payload == number.to_bytes(8, "big")


def frame(kind: int, payload: bytes = b"") -> bytes:
    """Return a connection-level HTTP/2 frame."""
    return len(payload).to_bytes(3, "big") + bytes([kind, 0]) + bytes(4) + payload


def test_a_port_in_use_ends_with_status_2_says_so_and_leaves_nothing(cluster: Cluster) -> None:
    control = cluster.server()
    state = cluster.folder / "not-begun"
    status, said = cluster.run("server", "--listen", control.address, "--state", str(state))
    assert status == 2
    assert not state.exists()
    assert f"error: cannot listen on {control.address}" in said
    assert "in use" in said


@pytest.mark.parametrize(
    ("address", "why"),
    [
        ("nonsense", "allowed are 'host:port' and 'unix:PATH'"),
        ("127.0.0.1:99999", "the port must be a number from 0 to 65535"),
    ],
)
def test_an_invalid_address_ends_with_status_2(cluster: Cluster, address: str, why: str) -> None:
    status, said = cluster.run("server", "--listen", address)
    assert status == 2
    assert f"error: cannot listen on {address}: {why}" in said


@pytest.mark.long
def test_a_worker_without_a_server_ends_with_status_3(cluster: Cluster) -> None:
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{nobody.getsockname()[1]}"
        status, said = cluster.run("worker", "--server", address, "--connect-timeout", "0.5")
    assert status == 3
    assert f"error: no server answers at {address} for 0.5 s" in said


@pytest.mark.parametrize("shards", ["x", "-1", "pinned:0", "1,,2"])
def test_an_invalid_shard_list_is_refused_with_the_allowed_forms(
    shards: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_cli("work", f"--shards={shards}") == 2
    assert f"'{shards}' is not auto or a list such as 0,1" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "accepts", "site"),
    [
        ("--shards auto", (), ""),
        ("--shards 0,2", (0, 2), ""),
        ("--site .", (), f"{socket.gethostname()}:clinic"),
        ("--site . --name north", (), "north"),
    ],
)
def test_the_options_set_the_accepted_shards_and_the_name_of_the_site(
    arguments: str, accepts: tuple[int, ...], site: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "clinic").mkdir()
    monkeypatch.chdir(tmp_path / "clinic")
    told: list[WorkerIdentity] = []

    async def note(_servers: Any, worker_session: WorkerSession, _timeout: float) -> None:
        told.append(worker_session._identity)

    monkeypatch.setattr("paramserver.worker.job_process.work_until_signalled", note)
    monkeypatch.setattr("paramserver.worker.job_process.keep_freed_memory", lambda: None)
    assert main(job_process_options(*arguments.split())) == 0
    assert [(identity.accepts, identity.site) for identity in told] == [(accepts, site)]


def test_the_grpc_log_filter_drops_only_cancelled_streams(
    caplog: pytest.LogCaptureFixture,
) -> None:
    logger = logging.getLogger("grpc._cython.cygrpc.test")
    logger.addFilter(is_worth_logging)
    logger.error("a line")
    for error in (asyncio.CancelledError(), ValueError("a bug")):
        try:
            raise error
        except BaseException:
            logger.exception("not handled")
    assert [record.exc_info and record.exc_info[0] for record in caplog.records] == [None, ValueError]


@pytest.mark.exhaustive
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_a_server_exits_on_a_signal_and_removes_its_address_file(cluster: Cluster, number: int) -> None:
    control = cluster.server()
    cluster.workers(control, "w0")
    control.process.send_signal(number)
    assert control.process.wait(DEADLINE_S) == 0
    assert not list(cluster.folder.glob("address-*"))


def test_worker_and_client_find_a_server_that_moves(cluster: Cluster) -> None:
    where, state = cluster.folder / "where", str(cluster.folder / "state")
    # With larger values, the job could diverge before it is stopped.
    rows = np.arange(12.0).reshape(6, 2) / 12
    np.savez(cluster.folder / "data.npz", x=rows, y=rows[:, 0])
    # No address exists yet.
    cluster.start("worker", "--server", f"@{where}", "--name", "w0", "--base", str(cluster.folder))
    control = cluster.server("0.0.0.0:0", "--advertise", "127.0.0.1", "--state", state)
    where.write_text(control.address)
    port = control.address.removeprefix("127.0.0.1:")
    control.joined("w0")
    with Client(f"@{where}", timeout_s=DEADLINE_S) as client:
        client.submit(make_job(data={"source": "data.npz", "shards": 2}, train={"steps": 10**9}))
        updates = client.watch()
        next(updates)
        control.process.kill()
        control.process.wait()
        moved = cluster.server("127.0.0.2:0", "--state", state)
        where.write_text(moved.address)
        assert moved.address == f"127.0.0.2:{port}", "a server with a state directory keeps its port"
        until(lambda: next(updates).status.workers, "the worker")
        assert client.address == moved.address
        client.stop()


def test_the_address_file_of_a_killed_server_is_gone_before_the_next_one_is_ready(cluster: Cluster) -> None:
    """Health checks look for the file. A second server that is started on the same port by mistake leaves it alone."""
    left = cluster.folder / "address"
    left.write_text("127.0.0.1:1", encoding="utf-8")
    held = cluster.server()
    status, log = cluster.run("server", "--listen", held.address, "--address-file", str(left))
    assert (status, left.exists()) == (2, True), log
    # This server exits while it reads its state, since the folder holds other files.
    state = ("--state", str(cluster.folder))
    status, log = cluster.run("server", "--listen", "127.0.0.1:0", "--address-file", str(left), *state)
    assert (status, left.exists()) == (2, False), log


@pytest.mark.long
def test_a_client_that_waits_for_a_frozen_server_gives_up(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its call has no deadline, because a healthy server may write a snapshot first."""
    # The production settings, but twenty times as fast.
    options = [(name, value // 20 if value >= 5000 else value) for name, value in retry._CHANNEL_OPTIONS]
    monkeypatch.setattr(retry, "_CHANNEL_OPTIONS", options)
    control = cluster.server()
    with Client(control.address, timeout_s=3.0) as client:
        client.status()
        control.process.send_signal(signal.SIGSTOP)
        try:
            with pytest.raises(Unreachable):
                client.stop()
        finally:
            control.process.send_signal(signal.SIGCONT)


def code_of(control: Control, call: str, request: object) -> tuple[grpc.StatusCode, str]:
    with pytest.raises(grpc.RpcError) as caught:
        list(getattr(control.stub, call)(request, timeout=10))
    return caught.value.code(), caught.value.details()


def test_clients_get_an_error_if_there_is_no_job(cluster: Cluster) -> None:
    control = cluster.server()
    assert control.status().state == "idle"
    assert code_of(control, "Watch", pb.WatchRequest()) == (grpc.StatusCode.NOT_FOUND, "no job was submitted")
    assert code_of(control, "Pull", pb.PullRequest()) == (grpc.StatusCode.NOT_FOUND, "no job was submitted")
    assert code_of(control, "Stop", pb.StopRequest()) == (grpc.StatusCode.NOT_FOUND, "no job is running")
