"""One connection between two processes of a script. Within a machine, vectors stay in shared memory."""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress

import numpy as np

from paramserver.system.linux.progress import sent_so_far
from paramserver.system.sockets import allow_bursts
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ProtocolError
from paramserver.wire.tensors.layout import Array
from paramserver.wire.transport.connection import Connection
from paramserver.wire.transport.data_channel import DataChannel
from paramserver.wire.transport.framing import Data, decode_server_message, frame
from paramserver.wire.transport.shared_memory import SharedVector, make_probe, read_probe
from paramserver.worker.adding.vectors import Vector

#: More than any piece has. A whole sum is cut into messages of this length.
_MESSAGE_BYTES = 2 << 20

#: Fewer bytes say more about the round trip than about the rate.
_MEASURABLE_BYTES = 1 << 18

#: The number of rounds for which unused memory of the other process stays mapped.
_MAPPED_ROUNDS = 3


def split(message: pb.Peer, data: Array | None) -> Iterator[tuple[pb.Peer, Array | None]]:
    """Yield a message in parts that a channel or a stream accepts."""
    if data is None or data.size <= _MESSAGE_BYTES:
        yield message, data
        return
    for start in range(0, data.size, _MESSAGE_BYTES):
        part = pb.Peer(piece=message.piece)
        part.piece.start, part.piece.stop = start, min(start + _MESSAGE_BYTES, data.size)
        yield part, data[start : start + _MESSAGE_BYTES]


class PeerChannel:
    """Sends and receives `Peer` messages. It may be used once `greeted` is done.

    Args:
        is_local: whether the connection uses the loopback address.
        take: gets a message, its payload, and its vector if that is in shared memory.
        on_failure: called if a message may have been lost.
    """

    def __init__(
        self,
        connection: Connection,
        is_local: bool,
        take: Callable[[pb.Peer, memoryview, Vector | None], None],
        on_failure: Callable[[PeerChannel], None],
    ) -> None:
        allow_bursts(connection.socket)
        self._descriptor, self.is_local, self._take = connection.socket.fileno(), is_local, take
        self._channel = DataChannel(connection, self._on_message, lambda: None, lambda _error: on_failure(self))
        self._channel.expect_answers()
        self.greeted = asyncio.Event()
        #: The other process, if it has shown that this one can read its memory; otherwise 0.
        self._pid = 0
        #: Whether it can read the memory of this one.
        self.shares = False
        #: Its vectors by their descriptors, each with the last round that has used it.
        self._mapped: dict[int, tuple[SharedVector, int]] = {}
        self._rounds = deque[int](maxlen=_MAPPED_ROUNDS)
        self._measured = 0, 0.0
        self._probe, hello = make_probe() if is_local else None, pb.Hello()
        if self._probe is not None:
            hello.probe.pid, hello.probe.descriptor = os.getpid(), self._probe.descriptor
            hello.content = self._probe.values.tobytes()
        self.send(pb.Peer(hello=hello), None, None)

    def send(self, message: pb.Peer, data: Array | None, whole: Vector | None) -> int:
        """Send a message without waiting, and return the bytes of its payload."""
        if self.shares and whole is not None and whole.memory is not None and whole.memory.descriptor >= 0:
            message.piece.memory.descriptor, message.piece.stamp, data = whole.memory.descriptor, whole.stamp, None
        for part, payload in split(message, data):
            self._channel.send(frame(pb.TrainResponse(peer=part), payload))
        return 0 if data is None else data.size

    def rate(self) -> float:
        """Return the bytes per second since the last result, while there were any to send; 0 if that is unknown."""
        sent, busy_s = (0, 0.0) if self.is_local else sent_so_far(self._descriptor)
        if sent < self._measured[0] + _MEASURABLE_BYTES or busy_s <= self._measured[1]:
            return 0.0
        before, self._measured = self._measured, (sent, busy_s)
        return (sent - before[0]) / (busy_s - before[1])

    def close(self) -> None:
        """Close the socket, and release the shared memory now rather than at garbage collection."""
        self._channel.close()
        self._mapped, self._probe = {}, None

    def _on_message(self, data: Data) -> None:
        try:
            response, payload = decode_server_message(data)
            message = response.peer
            if message.HasField("hello"):
                self._take_hello(message.hello)
            elif message.HasField("reads"):
                self.shares = message.reads
                self.greeted.set()
            else:
                self._take(message, payload, self._map(message.piece) if message.piece.HasField("memory") else None)
        except ProtocolError as error:
            self._channel.fail(error)

    def _take_hello(self, hello: pb.Hello) -> None:
        with suppress(ProtocolError):
            if self._probe is not None and read_probe(hello.probe.pid, hello.probe.descriptor) == hello.content:
                self._pid = hello.probe.pid
        self.send(pb.Peer(reads=bool(self._pid)), None, None)

    def _map(self, piece: pb.Piece) -> Vector:
        """Return the vector of a piece. It is not intact if its owner has given up the attempt."""
        memory, _ = self._mapped.get(descriptor := piece.memory.descriptor, (None, -1))
        if memory is None or int(memory.sequence[0]) != piece.stamp:
            # Nothing is written, but PyTorch has no read-only tensors.
            memory = SharedVector.open(self._pid, descriptor, piece.vector_bytes, np.dtype(np.uint8), writes=True)
        if piece.round not in self._rounds:
            self._rounds.append(piece.round)
            self._mapped = {key: each for key, each in self._mapped.items() if each[1] in self._rounds}
        self._mapped[descriptor] = memory, piece.round
        return Vector(memory.values, memory, piece.stamp)
