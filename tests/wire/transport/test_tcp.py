"""The TCP connections of data channels: opening them, and recognizing local ones."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import Any

import pytest

from paramserver.system.sockets import disable_pacing
from paramserver.wire.transport.address import join_address
from paramserver.wire.transport.data_port import MAX_UNAUTHENTICATED, DataPort
from paramserver.wire.transport.tcp import connect, connection_id

paced = pytest.mark.skipif(not hasattr(socket, "TCP_CONGESTION"), reason="not on this system")


def algorithm(connection: socket.socket) -> str:
    return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0").decode()


def others() -> list[str]:
    """Return algorithms besides Reno that this process may choose."""
    with open("/proc/sys/net/ipv4/tcp_allowed_congestion_control", encoding="ascii") as allowed:
        return [name for name in allowed.read().split() if name != "reno"]


def has_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


@paced
@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_both_ends_within_a_machine_are_not_paced(host: str) -> None:
    async def meet() -> list[str]:
        data_port = DataPort(host, 0)
        token = data_port.issue()
        outgoing = await connect(join_address(host, 1), data_port.port, token)
        incoming = await data_port.admit(token)
        assert incoming is not None
        with outgoing, incoming:
            found = [algorithm(outgoing.socket), algorithm(incoming.socket)]
        data_port.close()
        return found

    if host == "::1" and not has_ipv6():
        pytest.skip("no IPv6")
    assert asyncio.run(meet()) == ["reno", "reno"]


@paced
def test_a_connection_between_different_addresses_keeps_its_congestion_control() -> None:
    if not others():
        pytest.skip("Reno is all there is")
    with socket.create_server(("127.0.0.2", 0)) as listener, socket.socket() as connection:
        connection.bind(("127.0.0.1", 0))
        connection.connect(listener.getsockname())
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, others()[0].encode())
        disable_pacing(connection)
        assert algorithm(connection) == others()[0]


@pytest.mark.parametrize("listens_on", ["127.0.0.1", "::"])
def test_only_the_two_ends_of_one_connection_have_the_same_identity(listens_on: str) -> None:
    if listens_on == "::" and not socket.has_dualstack_ipv6():
        pytest.skip("no IPv6")
    family = socket.AF_INET6 if listens_on == "::" else socket.AF_INET
    with (
        socket.create_server((listens_on, 0), family=family, dualstack_ipv6=listens_on == "::") as listener,
        socket.create_connection(("127.0.0.1", listener.getsockname()[1])) as worker,
        listener.accept()[0] as server,
        socket.create_connection(("127.0.0.1", listener.getsockname()[1])) as another,
    ):
        name = connection_id(worker, is_server=False)
        assert name == connection_id(server, is_server=True)
        assert name.startswith("net:[")
        assert name not in (connection_id(another, is_server=False), connection_id(server, is_server=False), "")


def test_idle_connections_do_not_block_workers_from_the_data_port() -> None:
    async def meet() -> None:
        data_port = DataPort("127.0.0.1", 0)
        with contextlib.ExitStack() as idle:
            for _ in range(2 * MAX_UNAUTHENTICATED):
                idle.enter_context(socket.create_connection(("127.0.0.1", data_port.port)))
                await asyncio.sleep(0)
            token = data_port.issue()
            with await connect("127.0.0.1:1", data_port.port, token):
                incoming = await data_port.admit(token)
                assert incoming is not None
                incoming.close()
            data_port.close()
            await asyncio.sleep(0)

    asyncio.run(meet())


@pytest.mark.parametrize("listens_on", ["0.0.0.0", "::", "both.test"])
def test_the_data_port_is_open_wherever_the_grpc_port_is(listens_on: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if not has_ipv6():
        pytest.skip("no IPv6")
    hosts, real = ("127.0.0.1", "::1"), socket.getaddrinfo

    def look_up(name: str, *others: Any, **options: Any) -> list[Any]:
        return [
            entry for host in (hosts if name == "both.test" else [name]) for entry in real(host, *others, **options)
        ]

    async def meet() -> None:
        data_port = DataPort(listens_on, 0)
        for host in hosts:
            token = data_port.issue()
            with await connect(join_address(host, 1), data_port.port, token):
                incoming = await data_port.admit(token)
                assert incoming is not None
                incoming.close()
        data_port.close()

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    asyncio.run(meet())


def test_the_data_channel_uses_the_interface_that_grpc_has_reached(monkeypatch: pytest.MonkeyPatch) -> None:
    def look_up(_name: str, port: int, *_others: Any, **_options: Any) -> list[Any]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, port)) for host in ("127.0.0.2", "127.0.0.1")]

    async def reached(port: int) -> str:
        with await connect(f"server.test:{port}", port, bytes(16)) as connection:
            return str(connection.socket.getpeername()[0])

    with socket.create_server(("0.0.0.0", 0)) as listener:
        port = listener.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)):
            monkeypatch.setattr(socket, "getaddrinfo", look_up)
            assert asyncio.run(reached(port)) == "127.0.0.1"
