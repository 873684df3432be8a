"""An encrypted connection delivers its data, hides it from eavesdroppers, and detects changes."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Iterator
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paramserver.system.memory import used_bytes
from paramserver.wire.errors import Unreachable
from paramserver.wire.transport import encrypted
from paramserver.wire.transport.data_channel import DataChannel
from paramserver.wire.transport.encrypted import EncryptedConnection

SECRET = bytes(range(32))


@pytest.fixture
def ends() -> Iterator[tuple[socket.socket, socket.socket]]:
    worker, server = socket.socketpair()
    with worker, server:
        worker.setblocking(False)
        server.setblocking(False)
        yield worker, server


def sealing(end: socket.socket, is_server: bool, secret: bytes = SECRET) -> EncryptedConnection:
    return EncryptedConnection(end, secret, is_server)


def carried(sender: EncryptedConnection, receiver: EncryptedConnection, parts: list[bytes], room: int) -> bytes:
    """Send all of it while the other end reads pieces of `room` bytes."""
    data, sent, got = b"".join(parts), 0, b""
    while len(got) < len(data):
        rest, skipped = [], sent
        for part in parts:
            if skipped < len(part):
                rest.append(memoryview(part)[skipped:])
            skipped = max(0, skipped - len(part))
        with contextlib.suppress(BlockingIOError):
            sent += sender.write(rest)
        buffer = memoryview(bytearray(room))
        try:
            while count := receiver.read(buffer):
                got += buffer[:count]
        except BlockingIOError:
            pass
    assert sender.unsent == 0
    return got


@given(
    parts=st.lists(st.binary(min_size=1, max_size=2000), min_size=1, max_size=8),
    room=st.integers(1, 5000),
    record=st.integers(1, 3000),
)
def test_data_arrives_for_any_read_and_write_sizes(parts: list[bytes], room: int, record: int) -> None:
    worker, server = socket.socketpair()
    with worker, server, pytest.MonkeyPatch.context() as patch:
        patch.setattr(encrypted, "RECORD_BYTES", record)
        patch.setattr(encrypted, "_RECORDS_PER_KEY", 3)
        worker.setblocking(False)
        server.setblocking(False)
        up, down = sealing(worker, False), sealing(server, True)
        assert carried(up, down, parts, room) == b"".join(parts)
        assert carried(down, up, parts, room) == b"".join(parts)


def test_idle_connections_keep_no_memory_for_records() -> None:
    data = bytes(3 * encrypted.RECORD_BYTES)
    with contextlib.ExitStack() as stack:
        before = used_bytes()
        for _ in range(100):
            worker, server = socket.socketpair()
            worker.setblocking(False)
            server.setblocking(False)
            sender, receiver = stack.enter_context(sealing(worker, False)), stack.enter_context(sealing(server, True))
            assert carried(sender, receiver, [data], 300_000) == data
        assert used_bytes() - before < 100 * 500_000


def test_connections_with_unfinished_records_do_not_mix_them_up() -> None:
    with contextlib.ExitStack() as stack:
        links = []
        for number in range(20):
            worker, server = socket.socketpair()
            worker.setblocking(False)
            server.setblocking(False)
            sender, receiver = stack.enter_context(sealing(worker, False)), stack.enter_context(sealing(server, True))
            data = bytes([number]) * encrypted.RECORD_BYTES
            assert sender.write([data]) == len(data)
            assert sender.unsent
            links.append((sender, receiver, data))
        buffer = memoryview(bytearray(encrypted.RECORD_BYTES))
        while links:
            sender, receiver, data = links.pop(0)
            with contextlib.suppress(BlockingIOError):
                sender.write([])
            try:
                assert buffer[: receiver.read(buffer)] == data
            except BlockingIOError:
                links.append((sender, receiver, data))


def test_data_larger_than_the_socket_buffer_arrives(ends: tuple[socket.socket, socket.socket]) -> None:
    data = bytes(range(256)) * 20_000
    assert carried(sealing(ends[0], False), sealing(ends[1], True), [b"head", data], 1 << 20) == b"head" + data


def read_once(end: socket.socket) -> tuple[list[object], int]:
    """Give a channel one read event. Return its messages and errors, and the number of its system calls."""
    events: list[object] = []
    connection = sealing(end, True)
    connection.socket = counted = Mock(wraps=end)

    async def read() -> None:
        with contextlib.closing(DataChannel(connection, events.append, lambda: None, events.append)) as channel:
            channel.read()

    asyncio.run(read())
    return events, counted.recv_into.call_count


@pytest.mark.parametrize(("count", "calls"), [(1, 1), (10, 1), (20, 2)])
def test_small_records_share_a_system_call_and_none_is_left_behind(
    ends: tuple[socket.socket, socket.socket], count: int, calls: int
) -> None:
    messages = [bytes([number]) * 2000 for number in range(count)]
    sender = sealing(ends[0], False)
    for message in messages:
        sender.write([len(message).to_bytes(4, "little"), message])
    assert read_once(ends[1]) == (messages, calls)


def test_a_wrong_length_behind_a_record_is_refused_at_once(ends: tuple[socket.socket, socket.socket]) -> None:
    sealing(ends[0], False).write([b"\x01\0\0\0a"])
    ends[0].send(b"\xff" * 4)
    (message, error), _ = read_once(ends[1])
    assert message == b"a"
    assert isinstance(error, Unreachable)


def test_an_eavesdropper_does_not_see_the_data(ends: tuple[socket.socket, socket.socket]) -> None:
    sealing(ends[0], False).write([b"the parameters"])
    seen = ends[1].recv(1000)
    assert len(seen) == 4 + 14 + 16
    assert b"parameters" not in seen


@pytest.mark.parametrize("changed", [0, 4, 10, -1])
def test_a_changed_record_is_refused(ends: tuple[socket.socket, socket.socket], changed: int) -> None:
    sealing(ends[0], False).write([b"the parameters"])
    seen = bytearray(ends[1].recv(1000))
    seen[changed] ^= 1
    ends[0].send(bytes(seen) + bytes(10))
    with pytest.raises(Unreachable, match="was changed in transit"):
        sealing(ends[1], True).read(memoryview(bytearray(100)))


def test_replayed_reordered_reflected_and_foreign_records_are_refused(
    ends: tuple[socket.socket, socket.socket],
) -> None:
    room = memoryview(bytearray(100))
    up = sealing(ends[0], False)
    up.write([b"one"])
    one = ends[1].recv(1000)
    up.write([b"two"])
    two = ends[1].recv(1000)
    for records, secret in (([one, one], SECRET), ([two], SECRET), ([one], bytes(32))):
        down = sealing(ends[1], True, secret)
        for record in records:
            ends[0].send(record)
        for _ in records[1:]:
            down.read(room)
        with pytest.raises(Unreachable, match="belongs to another connection"):
            down.read(room)
    # A record from the server is not accepted as one from the worker.
    sealing(ends[0], True).write([b"one"])
    with pytest.raises(Unreachable):
        sealing(ends[1], True).read(room)


def test_a_length_out_of_bounds_is_refused_before_anything_is_read(ends: tuple[socket.socket, socket.socket]) -> None:
    ends[0].send(b"\xff\xff\xff\x7f")
    with pytest.raises(Unreachable, match="record of 2147483647 bytes"):
        sealing(ends[1], True).read(memoryview(bytearray(100)))


def test_a_write_that_gets_no_memory_leaves_nothing_half_sent(
    ends: tuple[socket.socket, socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    sender = sealing(ends[0], is_server=False)
    with monkeypatch.context() as patch:
        patch.setattr(encrypted, "_borrow_record", Mock(side_effect=MemoryError))
        with pytest.raises(MemoryError):
            sender.write([b"lost"])
    assert sender.unsent == 0
    assert carried(sender, sealing(ends[1], is_server=True), [b"next"], room=10) == b"next"
