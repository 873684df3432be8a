"""Forwards messages between script processes that have no direct connection."""

from __future__ import annotations

import numpy as np

from paramserver.server.partition.worker_session import Session
from paramserver.system.memory import physical_bytes
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ProtocolError
from paramserver.wire.transport.data_channel import MAX_PIECE_BYTES
from paramserver.wire.transport.framing import encode


class Relay:
    """Forwards peer messages, capping the job's total backlog at a quarter of the machine's memory."""

    def __init__(self) -> None:
        self._max_bytes = physical_bytes() // 4
        #: The sessions that have a backlog, by `id`. A replaced session still counts, since it keeps its messages.
        self._backlogged_sessions: dict[int, Session] = {}

    def forward(self, sender: Session, receiver: Session, message: pb.Peer, payload: memoryview) -> None:
        """Send a message on the sender's behalf. If too much is queued, end the stream that is furthest behind.

        Raises:
            ProtocolError: if no process may send this message.
        """
        kind = message.WhichOneof("kind")
        if kind not in ("call", "invitation", "piece", "fetch", "gone") or payload.nbytes > MAX_PIECE_BYTES:
            raise ProtocolError(f"the server does not pass on {kind!r} with {payload.nbytes} bytes from {sender.name}")
        message.DiscardUnknownFields()
        message.process = sender.name
        message.is_local = sender.join.loop.machine == receiver.join.loop.machine
        receiver.extra_backlog = self._max_bytes
        # `encode` copies the payload. Queuing a view would keep alive the received message, which may be much longer.
        receiver.send(encode(pb.TrainResponse(peer=message), np.frombuffer(payload, np.uint8)))
        if receiver.backlog:
            self._backlogged_sessions = {
                id(stream): stream for stream in (*self._backlogged_sessions.values(), receiver) if stream.backlog
            }
            if sum(stream.backlog for stream in self._backlogged_sessions.values()) > self._max_bytes:
                max(self._backlogged_sessions.values(), key=lambda stream: stream.backlog).give_up()
