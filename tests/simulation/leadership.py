"""The coordinator's connections to its followers. They imitate the parts of gRPC that `remote_partition` uses."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

import grpc

from paramserver.v1 import paramserver_pb2 as pb
from tests.simulation.loop import Process
from tests.simulation.network import Connection, Context, Listener, Network
from tests.support.server.stream_call import StreamCall

#: The probability that a command finds its stream full and waits.
FULL = 0.05


class Channel:
    """A channel to one address. Imitates `grpc.aio.Channel`."""

    def __init__(self, network: Network, address: str) -> None:
        self.network, self.address = network, address
        self._is_closed = False
        #: The tasks that wait for a reply.
        self._readers: list[asyncio.Task[Any]] = []

    async def call(self, method: str, request: Any) -> AsyncIterator[Any]:
        """Yield the replies to a call. As in gRPC, closing the channel raises `CancelledError` in their reader."""
        assert Process.current is not None
        async with aclosing(self.network.call(Process.current, self.address, method, request)) as replies:
            while not self._is_closed:
                reader = asyncio.current_task()
                assert reader is not None
                self._readers.append(reader)
                try:
                    reply = await anext(replies, None)
                finally:
                    self._readers.remove(reader)
                if reply is None:
                    return
                yield reply
        raise asyncio.CancelledError

    async def close(self) -> None:
        self._is_closed = True
        for reader in self._readers:
            reader.cancel()


class PartitionServiceStub:
    """The calls to a follower. Imitates the generated stub."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel

    def Follow(self) -> Call:
        return Call(self._channel.network, self._channel.address)

    def Read(self, request: pb.ReadRequest) -> StreamCall:
        return StreamCall(self._channel.call("Read", request))


class Call:
    """A stream of commands and reports. Imitates `grpc.aio.StreamStreamCall`."""

    def __init__(self, network: Network, address: str) -> None:
        process = Process.current
        assert process is not None
        self._network = network

        async def follow(listener: Listener, context: Context) -> None:
            await listener.follow(context)

        self._connecting: asyncio.Task[Connection] = process.loop.create_task(network.connect(process, address, follow))
        # A read or write raises the error. Retrieve it here too, in case there is none.
        self._connecting.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def write(self, order: pb.FollowRequest) -> None:
        connection = await asyncio.shield(self._connecting)
        full = self._network.rng.random() < FULL
        await asyncio.sleep(self._network.latency() if full else 0)
        if connection.client.broken:
            raise connection.client.error or asyncio.InvalidStateError("the call is over")
        connection.to_server.send(order)

    async def read(self) -> Any:
        connection = await asyncio.shield(self._connecting)
        report = await connection.client.take()
        return grpc.aio.EOF if report is None else report

    def cancel(self) -> None:
        if not self._connecting.done():
            self._connecting.cancel()
        elif not self._connecting.cancelled() and self._connecting.exception() is None:
            connection = self._connecting.result()
            connection.close(connection.client)
