"""A process maps only memory that a process of its user has sent it, and only if that is what it expects."""

from __future__ import annotations

import contextlib
import mmap
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from paramserver.system.linux import memory_files
from paramserver.wire.errors import ProtocolError
from paramserver.wire.transport.shared_memory import (
    AVAILABLE,
    HEADER_BYTES,
    MemoryOffer,
    MemorySocket,
    SharedVector,
    SharedVectorWriter,
    _address,
)

pytestmark = pytest.mark.skipif(not AVAILABLE, reason="this system has no memory to share")

BYTE = np.dtype(np.uint8)


def pair() -> tuple[MemorySocket, MemorySocket]:
    offer = MemoryOffer()
    sender, receiver = MemorySocket.connect(offer.secret), offer.accept()
    assert sender is not None
    assert receiver is not None
    return sender, receiver


def open_files() -> int:
    return len(os.listdir("/proc/self/fd"))


def test_a_secret_reaches_only_its_offer(tmp_path: Path) -> None:
    offer = MemoryOffer()
    assert MemorySocket.connect(offer.secret[::-1]) is None
    for address in (b"\0" + os.urandom(31), bytes(tmp_path / "s")):
        with memory_files.new_socket() as service:
            service.bind(address)
            service.listen()
            assert MemorySocket.connect(address) is None
    assert offer.accept() is None


@pytest.mark.parametrize("guess", [b"", bytes(32)])
def test_a_stranger_who_knows_the_address_is_passed_over(guess: bytes) -> None:
    offer = MemoryOffer()
    with memory_files.new_socket() as stranger:
        stranger.connect(_address(offer.secret))
        if guess:
            stranger.send(guess)
        invited, accepted = MemorySocket.connect(offer.secret), offer.accept()
        assert invited is not None
        assert accepted is not None
        invited.receive(accepted.send(SharedVector.create(8, BYTE)), 8, BYTE)
        assert stranger.recv(8) == b""


@contextlib.contextmanager
def as_another_user() -> Iterator[None]:
    try:
        os.seteuid(12345)
    except OSError:
        pytest.skip("only root can act as another user")
    try:
        yield
    finally:
        os.seteuid(0)


def test_another_user_gets_nothing_even_with_the_secret() -> None:
    offer = MemoryOffer()
    with memory_files.new_socket() as stranger:
        with as_another_user():
            stranger.connect(_address(offer.secret))
            stranger.send(offer.secret)
            foreign = MemoryOffer()
        assert offer.accept() is None
    assert MemorySocket.connect(foreign.secret) is None


def test_anything_but_a_sealed_file_of_the_right_size_is_refused_and_closed(tmp_path: Path) -> None:
    (sender, receiver), vectors = pair(), [SharedVector.create(size, BYTE) for size in (7, 9)]
    with os.fdopen(memory_files.create(), "wb") as unsealed, (tmp_path / "file").open("w+b") as file:
        for each in (unsealed, file):
            each.truncate(HEADER_BYTES + 8)
        before = open_files()
        for descriptor in (unsealed.fileno(), file.fileno(), *(each.descriptor for each in vectors)):
            for number in (1, 2):
                socket.send_fds(sender._socket, [number.to_bytes(8, "little")], [descriptor] * 50)
            with pytest.raises(ProtocolError, match="shared memory 2 cannot be used"):
                receiver.receive(2, 8, BYTE)
        assert open_files() <= before


def test_a_receiver_that_does_not_read_blocks_nobody() -> None:
    (sender, _receiver), vector = pair(), SharedVector.create(8, BYTE)
    assert 0 in (sender.send(vector) for _ in range(100_000))


def test_a_receiver_cannot_write_parameters() -> None:
    (sender, receiver), theta = pair(), SharedVectorWriter(8, BYTE).finish(owner_writes_only=True)
    received = receiver.receive(sender.send(theta), 8, BYTE)
    theta.values[:] = 3
    with pytest.raises(PermissionError):
        os.pwrite(received.descriptor, b"x", HEADER_BYTES)
    with pytest.raises(PermissionError):
        mmap.mmap(received.descriptor, 0)
    assert [*received.values] == [3] * 8
