"""A call whose handler is cancelled gets an answer, and nothing is logged if its caller has left."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import numpy as np
import pytest

import paramserver as ps
from paramserver.server.app import OPTIONS, is_worth_logging
from paramserver.server.controller.remote.remote_partition import RemotePartition
from paramserver.server.rpc.caller import Context
from paramserver.server.rpc.guard import Guard
from paramserver.wire.transport.grpc_channels import add_port, open_async_channel
from tests.support.processes.cluster import DEADLINE_S, Cluster
from tests.support.processes.servers import changed_server

SERVICE = "paramserver.v1.ControlService"
KINDS = "unary_unary", "unary_stream", "stream_unary", "stream_stream"


class WaitingCall:
    """A real call through `Guard`, whose handler waits for a future. A streaming handler replies once before."""

    def __init__(self, kind: str, reply_bytes: int) -> None:
        self._kind = kind
        self._reply = bytes(reply_bytes)
        self.handler: asyncio.Future[Any] = asyncio.Future()
        self.awaited: asyncio.Future[bytes] = asyncio.Future()
        self.server = grpc.aio.server(interceptors=[Guard()], options=OPTIONS)

    async def start(self) -> None:
        behaviour = self._stream if self._kind.endswith("stream") else self._answer
        handler = getattr(grpc, f"{self._kind}_rpc_method_handler")(behaviour)
        self.server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(SERVICE, {"Pull": handler})])
        port = add_port(self.server, "127.0.0.1:0")
        await self.server.start()
        self.channel = open_async_channel(f"127.0.0.1:{port}", [("grpc.max_receive_message_length", -1)])
        self.client: Any = self.channel.unary_stream(f"/{SERVICE}/Pull")(b"")
        await self.handler

    async def _answer(self, _request: Any, _context: Context) -> bytes:
        self.handler.set_result(asyncio.current_task())
        theta = np.zeros(1)
        self.handler_variable = weakref.ref(theta)
        return await self.awaited

    async def _stream(self, _request: Any, _context: Context) -> AsyncIterator[bytes]:
        self.handler.set_result(asyncio.current_task())
        yield self._reply
        yield await self.awaited

    async def code(self) -> Any:
        """Read all replies, and return the status code."""
        try:
            while await self.client.read() is not grpc.aio.EOF:
                pass
        except grpc.aio.AioRpcError as error:
            return error.code()
        return grpc.StatusCode.OK


def run(kind: str, cancel: Callable[[WaitingCall], Awaitable[None]], reply_bytes: int = 1) -> None:
    """Start a call, cancel it, and check that its handler ends."""

    async def main() -> None:
        call = WaitingCall(kind, reply_bytes)
        await call.start()
        try:
            async with asyncio.timeout(DEADLINE_S):
                await cancel(call)
                await asyncio.wait([call.handler.result()])
        finally:
            await call.channel.close()
            await call.server.stop(None)

    asyncio.run(main())


@pytest.fixture(autouse=True)
def _grpc_and_asyncio_log_nothing(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    yield
    records = [record for record in caplog.get_records("call") if record.name.startswith(("grpc", "asyncio"))]
    # gRPC's queue is shared by all event loops, so it may complain about the closed loop of an earlier test.
    assert all("PollerCompletionQueue" in record.getMessage() for record in filter(is_worth_logging, records)), records


@pytest.mark.parametrize("kind", KINDS)
def test_a_handler_that_awaits_something_cancelled_answers_unavailable(kind: str) -> None:
    async def cancel(call: WaitingCall) -> None:
        call.awaited.cancel()
        assert await call.code() is grpc.StatusCode.UNAVAILABLE

    run(kind, cancel)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("reply_bytes", [1, 40 << 20], ids=["idle", "during a blocked write"])
def test_a_handler_that_the_server_cancels_answers_unavailable(kind: str, reply_bytes: int) -> None:
    async def cancel(call: WaitingCall) -> None:
        call.handler.result().cancel()
        assert await call.code() is grpc.StatusCode.UNAVAILABLE

    run(kind, cancel, reply_bytes)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("reply_bytes", [1, 40 << 20], ids=["idle", "during a blocked write"])
def test_a_handler_ends_quietly_when_its_caller_leaves(kind: str, reply_bytes: int) -> None:
    async def cancel(call: WaitingCall) -> None:
        call.client.cancel()

    run(kind, cancel, reply_bytes)


@pytest.mark.parametrize("kind", KINDS)
def test_a_handler_ends_quietly_when_the_server_stops(kind: str) -> None:
    async def cancel(call: WaitingCall) -> None:
        await call.server.stop(0)
        assert await call.code() is not grpc.StatusCode.OK

    run(kind, cancel)


def test_an_answer_that_the_caller_does_not_read_cannot_keep_the_server_from_stopping() -> None:
    async def cancel(call: WaitingCall) -> None:
        await call.client.initial_metadata()
        call.handler.result().cancel()
        await call.server.stop(0.01)

    run("stream_stream", cancel, 40 << 20)


def test_a_cancelled_handler_frees_its_memory_without_the_garbage_collector() -> None:
    async def cancel(call: WaitingCall) -> None:
        call.awaited.cancel()
        await asyncio.wait([call.handler.result()])
        assert call.handler_variable() is None

    gc.disable()
    try:
        run("unary_unary", cancel)
    finally:
        gc.enable()


def lose_follower_in_first_read() -> None:
    """Make this coordinator close its connection to a follower while it waits for the first `Read`."""
    replies = RemotePartition._replies

    async def cut_off(remote: RemotePartition, call: Any) -> AsyncIterator[Any]:
        RemotePartition._replies = replies  # type: ignore[method-assign]
        print("the follower is cut off", flush=True)
        await remote.close()
        async for reply in replies(remote, call):
            yield reply

    RemotePartition._replies = cut_off  # type: ignore[method-assign, assignment]


@pytest.mark.ci
def test_a_rank_gets_its_result_if_a_follower_is_cut_off_during_the_last_read(cluster: Cluster) -> None:
    follower = cluster.server("127.0.0.1:0", "--partition", "1/2", "--state", "state-1")
    change = f"import {__name__} as test; test.lose_follower_in_first_read()"
    coordinator = changed_server(cluster, change, "--partition", "0/2", "--peers", follower.address, "--state", "state")
    settings: dict[str, Any] = {"init": {"w": np.zeros(4)}, "workers": 1, "rank": 0, "steps": 3, "learning_rate": 1}

    def train() -> Any:
        with ps.connect(
            f"{coordinator.address},{follower.address}", "count", timeout_s=DEADLINE_S, **settings
        ) as server:
            for _ in server.steps():
                server.push({"w": -np.ones(4)})
            return server.pull()["w"].tolist()

    # If the rank hangs, its call ends with the servers.
    rank = ThreadPoolExecutor(1)
    result = rank.submit(train)
    rank.shutdown(wait=False)
    assert result.result(DEADLINE_S) == [3.0] * 4
    assert "the follower is cut off" in cluster.logs()
