"""The coordinator's connection to a follower: commands out, replies and reports in."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable
from typing import Any

import grpc

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1.paramserver_pb2_grpc import PartitionServiceStub
from paramserver.wire.errors import ParamserverError, Unreachable, from_rpc_error
from paramserver.wire.features import PROTOCOL
from paramserver.wire.transport.address import split_address
from paramserver.wire.transport.data_channel import DataChannel
from paramserver.wire.transport.framing import Data
from paramserver.wire.transport.grpc_channels import PINGS, open_async_channel
from paramserver.wire.transport.tcp import connect

log = logging.getLogger(__name__)


OPTIONS = (
    *PINGS,
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
)


class FollowerClient:
    """The connection to one follower, from `open` until it breaks or is closed. `on_report` gets its reports."""

    def __init__(
        self,
        address: str,
        partition: int,
        partitions: int,
        on_report: Callable[[FollowerClient, pb.FollowResponse], None],
    ):
        self.address = address
        self.partition = partition
        self._partitions = partitions
        self._on_report = on_report
        self._channel = open_async_channel(address, OPTIONS)
        self._stub: Any = PartitionServiceStub(self._channel)  # type: ignore[no-untyped-call]
        self._call: Any = None
        self._writing = asyncio.Lock()
        #: Carries messages instead of the gRPC call, if it can be opened.
        self._data_channel: DataChannel | None = None
        #: Futures of unanswered commands, in order, by the kind of answer. Any other message is a report.
        self._asked: dict[str, deque[asyncio.Future[pb.FollowResponse]]] = defaultdict(deque)
        self._reader: asyncio.Task[None] | None = None
        #: Receives the error that breaks the connection.
        self.broken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.is_following = False
        self.beat = pb.Beat()

    @property
    def name(self) -> str:
        """The follower's name in messages."""
        return f"partition {self.partition} at {self.address}"

    @property
    def state(self) -> str:
        """A description of the connection's state."""
        if self.broken.done() and (error := self.broken.exception()) is not None:
            return str(error)
        return "waiting for the others" if self.is_following else "not reached yet"

    async def open(self, cluster: bytes) -> pb.Following:
        """Connect, and begin to lead the follower.

        Raises:
            ParamserverError: if the follower does not answer, or is not the expected server.
        """
        self._call = self._stub.Follow()
        self._reader = asyncio.create_task(self._read())
        lead = pb.Lead(protocol=PROTOCOL, partition=self.partition, partitions=self._partitions, cluster=cluster)
        following = (await self.ask("following", pb.FollowRequest(lead=lead))).following
        if following.port and not self.address.startswith("unix:"):
            await self._open_channel(following)
        self.is_following = True
        return following

    async def _open_channel(self, following: pb.Following) -> None:
        """Move the messages to a data channel, which takes a tenth of gRPC's time."""
        host, _ = split_address(self.address)
        try:
            connection = await connect(host, following.port, following.token)
        except (OSError, TimeoutError):
            return
        with contextlib.ExitStack() as stack:
            stack.enter_context(connection)
            answer = await self.ask("moved", pb.FollowRequest(move=pb.Move()))
            if answer.moved.done:
                stack.pop_all()
                self._data_channel = DataChannel(connection, self._take_data, lambda: None, self._break)
                self._data_channel.expect_answers()
                log.info("messages to %s use port %d", self.name, following.port)

    async def send(self, command: pb.FollowRequest) -> None:
        """Send a command.

        Raises:
            ParamserverError: if the connection is broken.
        """
        if self._data_channel is not None:
            self._data_channel.send(command.SerializeToString())
            return
        async with self._writing:
            try:
                await self._call.write(command)
            except (grpc.RpcError, asyncio.InvalidStateError):
                # The reader task learns why the connection broke.
                await asyncio.shield(self.broken)

    async def begin_to_ask(self, kind: str, command: pb.FollowRequest) -> asyncio.Future[pb.FollowResponse]:
        """Send a command, and return a future for its answer.

        Raises:
            ParamserverError: if the connection is broken.
        """
        if self.broken.done():
            # The answer would never arrive.
            self.broken.result()
        answer: asyncio.Future[pb.FollowResponse] = asyncio.get_running_loop().create_future()
        self._asked[kind].append(answer)
        await self.send(command)
        return answer

    async def ask(self, kind: str, command: pb.FollowRequest) -> pb.FollowResponse:
        """Send a command, and wait for its answer of this kind."""
        return await (await self.begin_to_ask(kind, command))

    def read(self, number: int, table: int | None = None) -> AsyncIterator[pb.ReadResponse]:
        """Stream the follower's flat vector, or one of its tables, as of a capture."""
        return self._replies(self._stub.Read(pb.ReadRequest(number=number, table=table)))

    async def _replies(self, call: AsyncIterator[pb.ReadResponse]) -> AsyncIterator[pb.ReadResponse]:
        try:
            async for reply in call:
                yield reply
        except grpc.RpcError as error:
            raise self._translated(error) from None

    async def close(self) -> None:
        """End the connection."""
        if self._reader is not None:
            self._reader.cancel()
        if self._data_channel is not None:
            self._data_channel.close()
        if self._call is not None:
            self._call.cancel()
        self._break(Unreachable(f"{self.name}: the connection was closed"))
        await self._channel.close()

    async def _read(self) -> None:
        error: ParamserverError = Unreachable(f"{self.name} has ended the connection")
        try:
            while (report := await self._call.read()) is not grpc.aio.EOF:
                self._take(report)
        except grpc.RpcError as failure:
            error = self._translated(failure)
        except ParamserverError as failure:
            error = failure
        finally:
            # Needed if this end has closed the connection.
            self._call.cancel()
            self._break(error)

    def _take_data(self, data: Data) -> None:
        assert not isinstance(data, tuple)
        try:
            self._take(pb.FollowResponse.FromString(bytes(data)))
        except ParamserverError as error:
            self._break(error)

    def _take(self, report: pb.FollowResponse) -> None:
        kind = report.WhichOneof("kind")
        if kind == "beat":
            self.beat = report.beat
        elif self._asked.get(kind):
            answer = self._asked[kind].popleft()
            if not answer.done():
                answer.set_result(report)
        else:
            self._on_report(self, report)

    def _translated(self, failure: grpc.RpcError) -> ParamserverError:
        error = from_rpc_error(failure, self.address)
        return error if isinstance(error, Unreachable) else type(error)(f"{self.name}: {error}")

    def _break(self, error: ParamserverError) -> None:
        """Fail every command that waits for an answer."""
        for future in itertools.chain(*self._asked.values()):
            fail(future, error)
        self._asked.clear()
        fail(self.broken, error)


def fail(future: asyncio.Future[Any], error: BaseException) -> None:
    """Set the error of a future that is not done yet."""
    if not future.done():
        future.set_exception(error)
        # Marks the error as retrieved: the caller may have left.
        future.exception()
