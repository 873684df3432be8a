"""A data channel delivers every message, whole and in order, and closes its socket."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import threading
from collections.abc import Callable
from contextlib import suppress

import numpy as np
import pytest

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ParamserverError, Unreachable
from paramserver.wire.transport.connection import Connection
from paramserver.wire.transport.data_channel import FAILURE_GRACE_S, MAX_BYTES, DataChannel
from paramserver.wire.transport.encrypted import RECORD_BYTES
from paramserver.wire.transport.framing import Message, SplitMessage, decode_worker_message, frame
from paramserver.wire.transport.pings import MAX_UNANSWERED
from paramserver.wire.transport.tcp import TOKEN_ID_BYTES, open_connection


class End:
    """One end of a data channel, which records its messages."""

    def __init__(self, connection: Connection, reads_in_threads: bool = False) -> None:
        self.came: list[bytes] = []
        self.errors: list[ParamserverError] = []
        self.news = asyncio.Event()
        self.line = DataChannel(connection, self._take, self.news.set, self._fail, reads_in_threads)

    def _take(self, data: bytes | memoryview) -> None:
        self.came.append(bytes(data))
        self.news.set()

    def _fail(self, error: ParamserverError) -> None:
        self.errors.append(error)
        self.news.set()

    def send(self, *messages: Message) -> None:
        self.line.send_all(messages)

    async def until(self, count: int) -> None:
        async with asyncio.timeout(10):
            while len(self.came) < count and not self.errors:
                self.news.clear()
                await self.news.wait()

    async def drained(self) -> None:
        """Wait until the channel reports that all is sent. The peer may get the data before that."""
        async with asyncio.timeout(10):
            while not self.line.is_drained:
                self.news.clear()
                await self.news.wait()
            while self.line._thread_sends:
                await asyncio.sleep(0)


def by_socket() -> tuple[End, End]:
    worker, server = socket.socketpair()
    for each in (worker, server):
        each.setblocking(False)
    return End(Connection(worker)), End(Connection(server))


def by_tcp(token: bytes = bytes(TOKEN_ID_BYTES)) -> tuple[End, End]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        worker = socket.create_connection(listener.getsockname())
        server, _ = listener.accept()
    for each in (worker, server):
        each.setblocking(False)
        each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return End(open_connection(worker, token, False)), End(open_connection(server, token, True), reads_in_threads=True)


def encrypted() -> tuple[End, End]:
    return by_tcp(bytes(TOKEN_ID_BYTES + 32))


ways = pytest.mark.parametrize("ends", [by_socket, by_tcp, encrypted])
Ends = Callable[[], tuple[End, End]]


def descriptors() -> set[str]:
    """Return the open sockets and pipes. Those of earlier tests may close at any time, so a count would vary."""
    targets = set()
    for number in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            targets.add(f"{number} {os.readlink(f'/proc/self/fd/{number}')}")
    return targets


@pytest.mark.exhaustive
@ways
def test_messages_of_any_size_arrive_complete_and_in_order_both_ways(ends: Ends) -> None:
    up = [b"", b"a", os.urandom(100), os.urandom(3 << 20), b"z" * 5, os.urandom(70_000), b""]
    up += [os.urandom(n) for n in (32_764, 32_765, 32_768, 32_769, 32_772, 1)] + [b"s" * 20] * 3_000
    down = [os.urandom(n) for n in range(1, 3_000_000, 299_999)]
    # Empty messages are pings, and not passed on.
    expected = [message for message in up if message]

    async def talk() -> None:
        worker, server = ends()
        for message in up:
            worker.send(message)
        server.send(*down)
        assert not server.line.is_drained, "more than is taken at once"
        await asyncio.gather(worker.until(len(down)), server.until(len(expected)))
        assert (server.came, worker.came) == (expected, down)
        for end in (worker, server):
            await end.drained()
            end.line.close()
            end.line.close()

    before = descriptors()
    asyncio.run(talk())
    assert descriptors() <= before


@ways
@pytest.mark.parametrize("size", [1 << 18, 1 << 19], ids=["at once", "by a thread"])
def test_a_split_message_keeps_its_values_once_the_owner_has_copied_it(ends: Ends, size: int) -> None:
    async def talk() -> None:
        worker, server = ends()
        values = [np.full(size, n, np.float32) for n in range(6)]
        messages = [frame(pb.TrainRequest(push=pb.Push(step=n)), v) for n, v in enumerate(values)]
        assert all(isinstance(message, SplitMessage) for message in messages)
        worker.send(*messages)
        assert not worker.line.is_drained
        assert worker.line._thread_sends == (size > 1 << 18 or ends is encrypted)
        # Some messages are sent, and one is partly sent. The owner then changes all of them.
        for message, value in zip(messages, values, strict=True):
            assert isinstance(message, SplitMessage)
            message.whole()
            value[:] = -1.0
        await server.until(6)
        for n, data in enumerate(server.came):
            header, payload = decode_worker_message(data)
            assert header.push.step == n
            assert (np.frombuffer(payload, np.float32) == n).all()
        for end in (worker, server):
            await end.drained()
            end.line.close()

    asyncio.run(talk())


@ways
def test_invalid_data_is_reported_once_and_ends_the_channel(ends: Ends) -> None:
    async def talk() -> None:
        worker, server = ends()
        worker.send(b"fine")
        worker.line._connection.write([(MAX_BYTES + 1).to_bytes(4, "little")])
        worker.send(b"not any more")
        await server.until(2)
        assert server.came == [b"fine"]
        assert [str(error) for error in server.errors] == [
            f"received a message of {MAX_BYTES + 1} bytes; the maximum is {MAX_BYTES}"
        ]
        worker.line.close()
        # Sending to a closed peer raises no error.
        server.send(b"x" * 10)
        assert server.line.is_drained
        server.line.close()

    asyncio.run(talk())


def test_a_closed_peer_is_reported_after_the_grace_period() -> None:
    async def talk() -> None:
        worker, server = by_socket()
        worker.line.close()
        started = asyncio.get_running_loop().time()
        await server.until(1)
        assert asyncio.get_running_loop().time() - started >= FAILURE_GRACE_S - 0.1
        assert isinstance(server.errors[0], Unreachable)
        server.line.close()

    asyncio.run(talk())


def test_closing_within_the_grace_period_suppresses_the_error() -> None:
    async def talk() -> None:
        worker, server = by_socket()
        worker.line.close()
        # A process that is just being started elsewhere may hold the other end open for a moment more.
        async with asyncio.timeout(10):
            while server.line._failure_timer is None:
                server.line.read()
                await asyncio.sleep(0)
        server.line.close()
        assert server.line._failure_timer.cancelled()

    asyncio.run(talk())


def test_a_channel_that_is_closed_during_a_large_send_releases_its_descriptors() -> None:
    async def talk() -> None:
        before = descriptors()
        worker, server = by_socket()
        server.line._stop_reading()
        worker.send(*(b"x" * (8 << 20) for _ in range(3)))
        assert worker.line._thread_sends
        worker.line.close()
        async with asyncio.timeout(10):
            while worker.line._thread_sends:
                await asyncio.sleep(0)
        server.line.close()
        assert descriptors() <= before

    asyncio.run(talk())


def test_a_reader_of_a_large_message_is_not_woken_for_every_packet(monkeypatch: pytest.MonkeyPatch) -> None:
    async def talk() -> None:
        reads = 0

        def count(line: DataChannel) -> None:
            nonlocal reads
            reads += 1
            read(line)

        read = DataChannel.read
        monkeypatch.setattr(DataChannel, "read", count)
        worker, server = by_tcp()
        packets, size = 96, 1 << 15
        os.write(worker.line._descriptor, (packets * size).to_bytes(4, "little"))
        for _ in range(packets):
            os.write(worker.line._descriptor, b"p" * size)
            # Give the server a chance to run after every packet.
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        await server.until(1)
        assert len(server.came[0]) == packets * size
        assert reads < packets / 4
        # The next message wakes the reader at once, however short it is.
        worker.send(b"!")
        await server.until(2)
        for end in (worker, server):
            end.line.close()

    asyncio.run(talk())


@pytest.mark.parametrize(("size", "awaited"), [(1 << 21, 1 << 20), (1 << 22, 1 << 20), (1 << 23, 1 << 21)])
def test_the_low_water_mark_is_a_quarter_of_a_large_message_and_then_the_rest(size: int, awaited: int) -> None:
    async def talk() -> None:
        worker, server = by_tcp()

        def mark() -> int:
            return server.line._connection.socket.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT)

        os.write(worker.line._descriptor, size.to_bytes(4, "little") + bytes(1 << 16))
        async with asyncio.timeout(10):
            while mark() == 1:
                await asyncio.sleep(0)
        assert mark() == awaited
        left = memoryview(bytes(size - (1 << 16)))
        while left:
            with contextlib.suppress(BlockingIOError):
                left = left[os.write(worker.line._descriptor, left) :]
            await asyncio.sleep(0)
        await server.until(1)
        assert mark() == 1
        for end in (worker, server):
            end.line.close()

    asyncio.run(talk())


def test_the_event_loop_of_a_server_leaves_large_messages_to_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    large = os.urandom(9 << 20)
    in_loop = {"read": 0, "write": 0}

    def count(connection: Connection, name: str) -> None:
        method = getattr(connection, name)

        def counted(argument: object) -> int:
            size: int = method(argument)
            in_loop[name] += size * (threading.current_thread() is threading.main_thread())
            return size

        monkeypatch.setattr(connection, name, counted)

    async def talk() -> None:
        worker, server = encrypted()
        for name in in_loop:
            count(server.line._connection, name)
        worker.send(large, b"after")
        server.send(large)
        await asyncio.gather(server.until(2), worker.until(1))
        assert (server.came, worker.came) == ([large, b"after"], [large])
        for end in (worker, server):
            await end.drained()
            end.line.close()

    asyncio.run(talk())
    assert in_loop["read"] < RECORD_BYTES
    # After a full socket, the loop itself sends a rest that is not large.
    assert in_loop["write"] < len(large) / 2


@pytest.mark.parametrize("fault", ["changed", "closed"])
def test_a_thread_that_reads_reports_a_broken_connection(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paramserver.wire.transport.data_channel.FAILURE_GRACE_S", 0.0)

    async def talk() -> None:
        worker, server = encrypted()
        worker.line._connection.write([(9 << 20).to_bytes(4, "little")])
        if fault == "changed":
            worker.line._connection.socket.send(b"\1\0\0\0" + bytes(17))
        worker.line.close()
        await server.until(1)
        assert ["changed" in str(error) for error in server.errors] == [fault == "changed"]
        server.line.close()
        assert server.line._connection.socket.fileno() == -1

    asyncio.run(talk())


def test_messages_in_one_record_arrive_though_the_turn_ends_between_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paramserver.wire.transport.data_channel._BYTES_PER_TURN", 1)

    async def talk() -> None:
        worker, server = encrypted()
        worker.line._connection.write([(40_000).to_bytes(4, "little") + bytes(40_000) + b"\1\0\0\0z"])
        await server.until(2)
        for end in (worker, server):
            end.line.close()

    asyncio.run(talk())


def test_a_peer_hears_pings_while_its_first_record_is_still_on_the_way(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paramserver.wire.transport.pings.PING_INTERVAL_S", 3600.0)

    async def talk() -> None:
        worker, server = encrypted()
        worker.line.expect_answers()
        worker.line._connection.socket.send(RECORD_BYTES.to_bytes(4, "little"))
        async with asyncio.timeout(10):
            for _ in range(2 * MAX_UNANSWERED):
                heard = worker.line.received
                while worker.line.received == heard:
                    worker.line._connection.socket.send(b"x")
                    await asyncio.sleep(0.001)
                    if server.line._pings is not None:
                        server.line._pings._ping()
        for end in (worker, server):
            end.line.close()

    asyncio.run(talk())
