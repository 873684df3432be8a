"""The kernel's counters distinguish a transfer from heartbeats, and postpone deadlines."""

from __future__ import annotations

import asyncio
import math
import socket
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from paramserver.client.connection import retry
from paramserver.system.linux.progress import Meter, idle_timeout, limit_unsent, sockets

Pair = tuple[socket.socket, socket.socket]

TCP_NOTSENT_LOWAT = getattr(socket, "TCP_NOTSENT_LOWAT", 25)


@pytest.fixture
def pair(monkeypatch: pytest.MonkeyPatch) -> Iterator[Pair]:
    # As in conda's Python.
    monkeypatch.delattr(socket, "TCP_NOTSENT_LOWAT", raising=False)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        limit_unsent(listener.getsockname()[1], is_remote=False)
        with socket.create_connection(listener.getsockname()) as client, listener.accept()[0] as server:
            yield client, server


def carry(sender: socket.socket, receiver: socket.socket, size: int) -> None:
    sender.sendall(bytes(size))
    receiver.recv(size, socket.MSG_WAITALL)
    # The answer also acknowledges the bytes.
    receiver.sendall(b"!")
    sender.recv(1)


def test_a_socket_is_found_by_its_peer(pair: Pair) -> None:
    client, server = pair
    host, port = server.getsockname()
    assert list(sockets({port})) == [(client.fileno(), host, port)]


def test_accepted_connections_hold_few_unsent_bytes(pair: Pair) -> None:
    assert 0 < pair[1].getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT) < 1 << 20


@pytest.mark.parametrize("counts_sent", [False, True])
def test_a_meter_sees_transfers_and_no_heartbeats(pair: Pair, counts_sent: bool) -> None:
    client, server = pair
    meter = Meter(lambda: [server.fileno()], counts_sent)
    for _ in range(20):
        carry(client, server, 60)
        assert not meter.has_moved()
    carry(client, server, 20_000)
    assert 0 <= meter.idle_s() < 100
    assert not meter.has_moved()
    carry(server, client, 20_000)
    assert meter.has_moved() == counts_sent


def test_packets_after_a_lost_one_count_as_a_transfer(monkeypatch: pytest.MonkeyPatch) -> None:
    meter, readings = Meter(lambda: [3]), iter([(9000, 0, 0, 1), (9000, 0, 0, 500)])
    monkeypatch.setattr("paramserver.system.linux.progress._read_info", lambda _: next(readings))
    assert [meter.idle_s(), meter.idle_s()] == [math.inf, 0]


class Moving:
    """A meter that sees bytes at its first three readings."""

    readings = 0

    def idle_s(self) -> float:
        self.readings += 1
        return 0.0 if self.readings <= 3 else math.inf


def test_a_server_waits_until_the_bytes_stop() -> None:
    meter: Any = Moving()

    async def wait() -> None:
        async with idle_timeout(0.001, meter):
            await asyncio.Event().wait()

    with pytest.raises(TimeoutError):
        asyncio.run(wait())
    assert meter.readings == 4


def test_a_client_waits_until_the_bytes_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    class Call(threading.Event):
        cancel = threading.Event.set

        def __iter__(self) -> Iterator[None]:
            assert self.wait(60)
            return iter(())

    meter = Moving()
    monkeypatch.setattr(retry, "start_receive_meter", lambda _: meter)
    assert not list(retry.stream_replies(Call(), 0.001, "server:1"))
    assert meter.readings == 4
