"""One connection between two processes of a script. Within a machine, vectors stay in shared memory."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from typing import Generic, TypeVar

import numpy as np

from paramserver.system.linux.progress import sent_so_far
from paramserver.system.sockets import allow_bursts
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ProtocolError
from paramserver.wire.tensors.layout import Array
from paramserver.wire.transport.connection import Connection
from paramserver.wire.transport.data_channel import MAX_PIECE_BYTES, DataChannel
from paramserver.wire.transport.framing import Data, decode_server_message, frame
from paramserver.wire.transport.shared_memory import MemoryOffer, MemorySocket, SharedVector
from paramserver.wire.transport.tcp import connection_id
from paramserver.worker.all_reduce.vectors import Vector

#: Maximum size of a message without its payload.
_MAX_HEADER_BYTES = 512

#: Minimum number of bytes for measuring a rate. With fewer, the latency dominates.
_MEASURABLE_BYTES = 1 << 18

#: The number of rounds for which unused memory of the other process stays mapped.
_MAPPED_ROUNDS = 3

#: Maximum number of the other process's vectors that stay mapped.
_MAX_MAPPED_VECTORS = 64

T = TypeVar("T")


def split(message: pb.Peer, data: Array | None) -> Iterator[tuple[pb.Peer, Array | None]]:
    """Yield a message in parts that a channel or a stream accepts."""
    if data is None or data.size <= MAX_PIECE_BYTES:
        yield message, data
        return
    for start in range(0, data.size, MAX_PIECE_BYTES):
        part = pb.Peer(piece=message.piece)
        part.piece.start = start
        part.piece.stop = min(start + MAX_PIECE_BYTES, data.size)
        yield part, data[start : start + MAX_PIECE_BYTES]


class _RecentVectors(Generic[T]):
    """An LRU cache of shared vectors. Both ends keep identical caches, so the sender knows what is still mapped."""

    def __init__(self) -> None:
        #: Each vector with the last round that has used it. The least recently used one comes first.
        self._entries: dict[int, tuple[T, int]] = {}
        self._rounds = deque[int](maxlen=_MAPPED_ROUNDS)

    def pop(self, key: int) -> T | None:
        return self._entries.pop(key, (None, 0))[0]

    def put(self, key: int, value: T, round: int) -> None:
        if round not in self._rounds:
            self._rounds.append(round)
            self._entries = {key: each for key, each in self._entries.items() if each[1] in self._rounds}
        if len(self._entries) == _MAX_MAPPED_VECTORS:
            del self._entries[next(iter(self._entries))]
        self._entries[key] = value, round


class PeerChannel:
    """Sends and receives `Peer` messages. It may be used once `greeted` is done.

    Args:
        is_local: whether the connection uses the loopback address.
        deliver: gets a message, its payload, and its vector if that is in shared memory.
        on_failure: called if a message may have been lost.
    """

    def __init__(
        self,
        connection: Connection,
        is_local: bool,
        deliver: Callable[[pb.Peer, memoryview, Vector | None], None],
        on_failure: Callable[[PeerChannel], None],
    ) -> None:
        allow_bursts(connection.socket)
        self._descriptor = connection.socket.fileno()
        self.is_local = is_local
        self._deliver = deliver
        self._channel = DataChannel(connection, self._on_message, lambda: None, lambda _error: on_failure(self))
        self._channel.expect_answers()
        self.greeted = asyncio.Event()
        self._last_measurement = 0, 0.0
        #: The sockets for the vectors of this process and of the other one; None if they travel as payloads.
        self._outgoing: MemorySocket | None = None
        self._incoming: MemorySocket | None = None
        #: The numbers under which this process has sent its vectors, by their serials.
        self._sent = _RecentVectors[int]()
        #: The vectors of the other process, by their numbers.
        self._mapped = _RecentVectors[SharedVector]()
        #: The scope of the other process's memory offer; None once its `Hello` has arrived.
        self._scope: str | None = connection_id(connection.socket, is_server=False)
        self._offer = MemoryOffer(connection_id(connection.socket, is_server=True)) if is_local else None
        self.send(pb.Peer(hello=pb.Hello(memory_secret=self._offer.secret if self._offer else b"")), None, None)

    @property
    def shares_memory(self) -> bool:
        """Whether the peer can read this process's memory."""
        return self._outgoing is not None

    @property
    def unsent(self) -> int:
        """The number of messages that wait to be sent."""
        return len(self._channel.outbox)

    def send(self, message: pb.Peer, data: Array | None, whole: Vector | None) -> int:
        """Send a message without waiting, and return the bytes of its payload."""
        if self._outgoing is not None and whole is not None and whole.memory is not None:
            serial = whole.memory.location.serial
            chunk = message.piece
            if number := self._sent.pop(serial) or self._outgoing.send(whole.memory):
                self._sent.put(serial, number, chunk.round)
                chunk.memory = number
                chunk.stamp = whole.stamp
                data = None
        for part, payload in split(message, data):
            self._channel.send(frame(pb.TrainResponse(peer=part), payload))
        return 0 if data is None else data.size

    def rate(self) -> float:
        """Return the bytes sent per busy second since the last measurement; 0 if the rate is unknown."""
        sent, busy_s = (0, 0.0) if self.is_local else sent_so_far(self._descriptor)
        if sent < self._last_measurement[0] + _MEASURABLE_BYTES or busy_s <= self._last_measurement[1]:
            return 0.0
        before, self._last_measurement = self._last_measurement, (sent, busy_s)
        return (sent - before[0]) / (busy_s - before[1])

    def close(self) -> None:
        """Close the socket, and release the shared memory now rather than at garbage collection."""
        self._channel.close()
        self._mapped = _RecentVectors()
        self._offer = self._outgoing = self._incoming = None

    def _on_message(self, data: Data) -> None:
        try:
            response, payload = decode_server_message(data)
            message = response.peer
            kind = response.peer.WhichOneof("kind")
            # Limit the header size, because a buffered chunk keeps its whole message in memory.
            if payload.nbytes and len(memoryview(payload.obj)) > payload.nbytes + _MAX_HEADER_BYTES:
                raise ProtocolError(f"a process has sent more than {_MAX_HEADER_BYTES} bytes besides a payload")
            if kind == "hello":
                self._on_hello(message.hello)
            elif kind == "reads":
                self._outgoing = self._offer.accept() if self._offer else None
                self._offer = None
                self.greeted.set()
            elif kind in ("piece", "fetch", "gone"):
                self._deliver(message, payload, self._map(message.piece) if message.piece.memory else None)
        except ProtocolError as error:
            self._channel.fail(error)

    def _on_hello(self, hello: pb.Hello) -> None:
        if self._scope is None:
            raise ProtocolError("a process has sent a second greeting")
        self._incoming = MemorySocket.connect(hello.memory_secret, self._scope) if self.is_local else None
        self._scope = None
        self.send(pb.Peer(reads=self._incoming is not None), None, None)

    def _map(self, chunk: pb.Piece) -> Vector:
        """Return the vector of a chunk. It is not intact if its owner has given up the attempt."""
        if self._incoming is None:
            raise ProtocolError("a process names shared memory, but shares none")
        if (memory := self._mapped.pop(chunk.memory)) is None or memory.values.size != chunk.vector_bytes:
            # Map it as writable although nothing is written, because PyTorch has no read-only tensors.
            memory = self._incoming.receive(chunk.memory, chunk.vector_bytes, np.dtype(np.uint8), writes=True)
            memory.close()
        self._mapped.put(chunk.memory, memory, chunk.round)
        return Vector(memory.values, memory, chunk.stamp)
