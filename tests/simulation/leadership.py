"""The coordinator's connections to its followers. They imitate the parts of gRPC that `remote_partition` uses."""

from __future__ import annotations

import asyncio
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

    async def close(self) -> None:
        pass


class PartitionServiceStub:
    """The calls to a follower. Imitates the generated stub."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel

    def Follow(self) -> Call:
        return Call(self._channel.network, self._channel.address)

    def Read(self, request: pb.ReadRequest) -> StreamCall:
        assert Process.current is not None
        return StreamCall(self._channel.network.call(Process.current, self._channel.address, "Read", request))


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
