"""The worker's stream keeps the order of messages before, during and after its move to a data channel."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
import pytest

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.transport.connection import Connection
from paramserver.wire.transport.data_channel import DataChannel
from paramserver.wire.transport.framing import decode_worker_message, encode
from paramserver.worker.exchange import stream as worker_stream
from paramserver.worker.exchange.stream import Stream


def refusal(step: int, reason: str = "") -> bytes:
    return encode(pb.TrainResponse(refusal=pb.Refusal(step=step, reason=reason)))


class Server:
    """Replaces a gRPC call. It moves to a data channel, and records the messages that arrive there."""

    def __init__(self, ahead: list[bytes], connection: socket.socket, moves: bool) -> None:
        self.ahead = [*ahead, encode(pb.TrainResponse(moved=pb.Moved(done=moves)))]
        self.came: list[bytes | memoryview] = []
        self.on_stream: list[pb.TrainRequest] = []
        self.ending: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.status = grpc.StatusCode.OK
        self.line: DataChannel | None = None
        self._connection, self._moves = connection, moves

    async def write(self, data: bytes) -> None:
        message, _ = decode_worker_message(data)
        self.on_stream.append(message)
        if message.HasField("move") and self._moves:
            self.line = DataChannel(Connection(self._connection), self.came.append, lambda: None, lambda _: None)

    async def read(self) -> Any:
        return self.ahead.pop(0) if self.ahead else await self.ending

    async def code(self) -> grpc.StatusCode:
        return self.status

    async def details(self) -> str:
        return "as the test has it"

    def cancel(self) -> None:
        if self.line is not None:
            self.line.close()
        self._connection.close()

    def say(self, *messages: bytes) -> None:
        assert self.line is not None
        self.line.send_all(messages)


def conversation(
    talk: Callable[[Stream, Server], Awaitable[None]], ahead: tuple[bytes, ...] = (), moves: bool = True
) -> None:
    worker, other = socket.socketpair()
    for each in (worker, other):
        each.setblocking(False)

    async def connect(_host: str, _port: int, _token: bytes) -> Connection:
        return Connection(worker)

    async def run() -> None:
        async with Stream("nobody:1") as stream:
            stream._call.cancel()
            server = Server([*ahead], other, moves)
            stream._call = server
            async with asyncio.timeout(10):
                await stream.connect(1, b"token")
                assert stream.uses_data_channel == moves
                await talk(stream, server)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(worker_stream, "connect", connect)
        asyncio.run(run())


async def steps(stream: Stream, count: int) -> list[int]:
    received = [await stream.receive() for _ in range(count)]
    return [message.refusal.step for message, _ in filter(None, received)]


def test_messages_keep_their_order_from_before_the_move_to_the_end_of_the_stream() -> None:
    async def talk(stream: Stream, server: Server) -> None:
        server.say(refusal(2), refusal(3))
        server.say(refusal(4))
        assert await steps(stream, 5) == [0, 1, 2, 3, 4]
        for count in (1, 3_000_000):
            await stream.send(pb.TrainRequest(failure=pb.Failure(reason="x" * count)))
        while len(server.came) < 2:
            await asyncio.sleep(0)
        assert [len(decode_worker_message(data)[0].failure.reason) for data in server.came] == [1, 3_000_000]
        assert [message.WhichOneof("kind") for message in server.on_stream] == ["move"]
        # The stream ends while there is still something in the socket.
        server.say(refusal(5), refusal(6))
        server.ending.set_result(grpc.aio.EOF)
        await asyncio.sleep(0)
        assert await steps(stream, 2) == [5, 6]
        assert await stream.receive() is None

    conversation(talk, ahead=(refusal(0), refusal(1)))


def test_a_stream_that_blocks_the_event_loop_still_gives_other_tasks_a_turn() -> None:
    async def talk(stream: Stream, server: Server) -> None:
        loop = asyncio.get_running_loop()
        turns = []

        async def exchange(step: int) -> None:
            loop.call_soon(turns.append, step)
            server.say(refusal(step))
            assert await steps(stream, 1) == [step]

        stream.max_blocking_s = 0.5
        await exchange(0)
        # These two messages are read without the event loop, even on a slow machine.
        stream._blocks_until += 60
        await exchange(1)
        await exchange(2)
        assert turns == [0]
        stream._blocks_until -= 60
        # This message is sent only once the loop runs again.
        loop.call_soon(server.say, refusal(3))
        assert await steps(stream, 1) == [3]
        assert turns == [0, 1, 2]
        server.cancel()
        server.ending.set_result(grpc.aio.EOF)
        assert await stream.receive() is None

    conversation(talk)


def test_waiting_calls_are_woken_when_the_stream_ends() -> None:
    async def talk(stream: Stream, server: Server) -> None:
        server.status = grpc.StatusCode.UNAVAILABLE
        receiving = asyncio.create_task(stream.receive())
        await asyncio.sleep(0)
        # The peer does not read, so the send waits for buffer space.
        assert server.line is not None
        asyncio.get_running_loop().remove_reader(server.line._descriptor)
        sending = asyncio.create_task(stream.send(pb.TrainRequest(failure=pb.Failure(reason="x" * 3_000_000))))
        await asyncio.sleep(0)
        server.ending.set_result(grpc.aio.EOF)
        for task in (receiving, sending):
            with pytest.raises(grpc.RpcError) as caught:
                await task
            assert caught.value.code() is grpc.StatusCode.UNAVAILABLE

    conversation(talk)


def test_waiting_for_a_message_or_a_future_reports_which_came_first() -> None:
    async def talk(stream: Stream, server: Server) -> None:
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiting = asyncio.create_task(stream.arrives(done))
        await asyncio.sleep(0)
        done.set_result(None)
        assert not await waiting
        server.say(refusal(7))
        other: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        assert await stream.arrives(other)
        assert await steps(stream, 1) == [7]
        waiting = asyncio.create_task(stream.arrives(other))
        await asyncio.sleep(0)
        server.ending.set_result(grpc.aio.EOF)
        assert await waiting
        assert await stream.receive() is None

    conversation(talk)


def test_if_the_server_does_not_move_everything_stays_on_the_stream() -> None:
    async def talk(stream: Stream, server: Server) -> None:
        server.ahead = [refusal(2)]
        await stream.send(pb.TrainRequest(heartbeat=pb.Heartbeat()))
        assert await steps(stream, 3) == [0, 1, 2]
        assert [message.WhichOneof("kind") for message in server.on_stream] == ["move", "heartbeat", "heartbeat"]
        assert "--data-port" in server.on_stream[1].heartbeat.fallback

    conversation(talk, ahead=(refusal(0), refusal(1)), moves=False)


def test_a_message_from_before_a_refused_move_has_arrived() -> None:
    async def talk(stream: Stream, _server: Server) -> None:
        assert await stream.arrives(asyncio.get_running_loop().create_future())
        assert await steps(stream, 1) == [1]

    conversation(talk, ahead=(refusal(1),), moves=False)
