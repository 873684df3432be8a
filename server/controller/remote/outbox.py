"""The sending end of the stream between the controller and a remote partition, in either direction."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
from google.protobuf.message import Message

from paramserver.wire.transport.data_channel import DataChannel


class Outbox:
    """Sends messages in order: with `write` on the gRPC stream, and later on a data channel."""

    def __init__(self, write: Callable[[Any], Awaitable[None]]) -> None:
        self._write = write
        self._queue: asyncio.Queue[Message | DataChannel | None] = asyncio.Queue()
        self._channel: DataChannel | None = None

    def send(self, message: Message) -> None:
        """Send a message after those before it; never waits."""
        if self._channel is None or not self._queue.empty():
            self._queue.put_nowait(message)
        else:
            self._channel.send(message.SerializeToString())

    def use(self, channel: DataChannel) -> None:
        """Send the following messages on a data channel."""
        self._queue.put_nowait(channel)

    def end(self) -> None:
        """Send nothing more."""
        self._queue.put_nowait(None)

    async def write(self) -> None:
        """Send queued messages until the end. If the stream breaks, the reader reports it."""
        with contextlib.suppress(grpc.RpcError, grpc.aio.BaseError, asyncio.InvalidStateError):
            while (message := await self._queue.get()) is not None:
                if isinstance(message, DataChannel):
                    self._channel = message
                elif self._channel is None:
                    await self._write(message)
                else:
                    self._channel.send(message.SerializeToString())
