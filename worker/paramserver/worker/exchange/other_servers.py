"""The worker's streams to the servers other than the coordinator, if several servers share θ.

Only the coordinator assigns work. The worker fetches the rest of θ from the other servers, and sends them the rest of
each gradient.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.codecs import Codec
from paramserver.wire.errors import PeerGone, ProtocolError
from paramserver.wire.layout import Array
from paramserver.wire.transport.framing import Message, frame
from paramserver.wire.transport.shared_memory import SharedVector
from paramserver.worker.exchange.chunks import Chunks, bytes_of_chunk, read_chunk, send_chunks
from paramserver.worker.exchange.embedding_rows import WorkGivenUp, gather_all
from paramserver.worker.exchange.stream import Stream

log = logging.getLogger(__name__)


class OtherServer:
    """One server besides the coordinator."""

    def __init__(self, stream: Stream) -> None:
        self.stream = stream
        self.welcome = pb.Welcome()
        #: The server's part of θ, if the server shares memory; opened when first needed.
        self._memory: pb.SharedMemory | None = None
        self._theta: SharedVector | None = None
        #: The version of the server's part of which the worker has a complete copy.
        self._held: int | None = None
        #: The number of the last pull.
        self._number = 0
        #: The version that the last push asked for, see `push`.
        self._prefetched: int | None = None
        #: See `Stream.destination`.
        self._destination: Callable[[int, int], memoryview | None] | None = None
        #: False from the start of a job until its layout arrives. Messages in between belong to the previous job.
        self._has_layout = True
        self._job_id = ""

    async def join(self, join: pb.Join) -> None:
        """Join, and wait for the welcome.

        Raises:
            grpc.RpcError: if the server refuses the worker.
            ProtocolError: if it answers anything else.
        """
        await self.stream.send(pb.TrainRequest(join=join))
        received = await self.stream.receive()
        if received is None or not received[0].HasField("welcome"):
            raise ProtocolError(f"{self.stream.address} did not welcome the worker")
        self.welcome = received[0].welcome

    def start_job(self, job_id: str) -> None:
        """Forget the previous job."""
        self._memory = self._theta = self._held = self._prefetched = None
        self._job_id, self._has_layout = job_id, False

    async def fetch(self, version: int, out: Array, codec: Codec | None, in_step: bool) -> bool:
        """Fetch this server's part of θ to `out`, and return whether all values are finite.

        Args:
            version: the server sends this version or a later one.
            out: this server's slice of the local parameters.
            codec: decodes the values; None if they are sent as they are.
            in_step: False if the policy has changed since the last push, which makes a prefetched version useless.

        Raises:
            WorkGivenUp: if the job has ended.
        """
        finite = True
        pull = pb.PullWork(version=version)
        prefetched, self._prefetched = self._prefetched, None
        receives_in_place = codec is None and self._memory is None
        self.stream.destination = self._destination = partial(bytes_of_chunk, out) if receives_in_place else None
        if in_step and prefetched == version:
            pull.number = self._number
        else:
            if prefetched is not None:
                # The prefetched version may have overwritten the version that the worker had.
                self._held = None
            self._number += 1
            pull.job_id, pull.number = self._job_id, self._number
            if self._held is not None:
                pull.held = self._held
            await self.stream.send(pb.TrainRequest(pull=pull))
        while (received := await self.stream.receive()) is not None:
            message, payload = received
            match message.WhichOneof("kind"):
                case "work" if self._is_outdated(message.work, pull):
                    pass
                case "work":
                    work = message.work
                    if payload.nbytes:
                        finite = read_chunk(out, work.offset, payload, codec) and finite
                    if work.last:
                        self.stream.destination = None
                        if self._memory is not None:
                            self._copy(self._memory, out)
                        else:
                            self._held = work.version if work.version >= version else None
                        return finite
                case "ended" if message.ended.job_id == self._job_id:
                    raise WorkGivenUp(asks_again=False)
                case _:
                    await self.take_unrequested(message, payload)
        raise PeerGone(f"{self.stream.address} ended the stream")

    def _is_outdated(self, work: pb.Work, wanted: pb.PullWork) -> bool:
        """Return whether `work` answers an earlier pull, or is a duplicate."""
        if not self._has_layout:
            return True
        if work.last:
            return work.number != wanted.number
        return work.version < max(wanted.version, self._held or 0)

    async def take_unrequested(self, message: pb.TrainResponse, _payload: memoryview) -> None:
        """Act on a message that answers no request."""
        match message.WhichOneof("kind"):
            case "layout":
                described = message.layout
                self._memory = described.theta if described.HasField("theta") else None
                self._theta, self._has_layout = None, True
            case "refusal":
                address, refusal = self.stream.address, message.refusal
                log.warning("%s refused shard %d, step %d: %s", address, refusal.shard, refusal.step, refusal.reason)
            case "rows" | "ended":
                # These messages belong to abandoned work.
                pass
            case other:
                raise ProtocolError(f"{self.stream.address} sent {other or 'an empty message'} without a request")

    def _copy(self, memory: pb.SharedMemory, out: Array) -> None:
        """Copy the server's part of θ from its memory to `out`."""
        if not out.size:
            return
        if self._theta is None:
            self._theta = SharedVector.open(memory.pid, memory.descriptor, out.size, out.dtype)
        self._theta.copy_whole(out)

    async def push(self, push: pb.Push, chunks: Chunks, rows: int, asks: bool) -> None:
        """Send this server's part of a gradient.

        Args:
            push: the coordinator's push, which is not changed.
            chunks: this server's part; empty if the gradient is in shared memory.
            rows: how many of this server's embedding rows the gradient includes.
            asks: ask the server to send the next version as soon as it exists; `fetch` then waits for it.
        """
        message = pb.TrainRequest(push=push)
        message.push.pull, message.push.rows = False, rows
        if push.shared:
            await self.stream.send(message)
            return

        def framed(start: int, chunk: Array, is_last: bool) -> Message:
            message.push.offset = start
            if asks and is_last:
                self._number += 1
                message.push.number, self._prefetched = self._number, push.version + 1
                self.stream.destination = self._destination
            return frame(message, chunk)

        await send_chunks(self.stream, chunks, framed)


class OtherServers:
    """All servers besides the coordinator, in the order of their open `streams`; empty if one server holds all of θ."""

    def __init__(self, streams: Sequence[Stream] = ()) -> None:
        self._others = [OtherServer(stream) for stream in streams]
        #: Done when one of the streams has ended.
        self._lost: asyncio.Future[None] | None = None

    def __len__(self) -> int:
        return len(self._others)

    def __iter__(self) -> Iterator[OtherServer]:
        return iter(self._others)

    def address_to(self, join: pb.Join, partition: int = 0) -> pb.Join:
        """Return a copy of `join` that names the partition which the worker expects the server to hold."""
        addressed = pb.Join()
        addressed.CopyFrom(join)
        if self._others:
            addressed.partition, addressed.partitions = partition, len(self._others) + 1
        return addressed

    async def join(self, join: pb.Join) -> None:
        """Join all these servers before the coordinator, so that they know every worker that the coordinator knows.

        Raises:
            grpc.RpcError: if a server refuses the worker; if several do, the first server's error.
            ProtocolError: if a server answers anything else.
        """
        await gather_all(other.join(self.address_to(join, n)) for n, other in enumerate(self._others, start=1))
        if self._others:
            self._lost = asyncio.get_running_loop().create_future()
            for other in self._others:
                other.stream.ended.add_done_callback(self._lose)

    def _lose(self, _ended: asyncio.Future[None]) -> None:
        if self._lost is not None and not self._lost.done():
            self._lost.set_result(None)

    async def receive(self, coordinator: Stream) -> tuple[pb.TrainResponse, memoryview] | None:
        """Wait for the coordinator's next message, or until a stream to another server ends.

        The coordinator may be waiting for a gradient that was lost with such a stream, and cannot know that.

        Raises:
            grpc.RpcError: if the coordinator's stream breaks.
            PeerGone: if another stream has ended.
        """
        if self._lost is not None and not await coordinator.arrives(self._lost, spins=True):
            gone = next(other for other in self._others if other.stream.ended.done())
            raise PeerGone(f"the stream to {gone.stream.address} has ended")
        return await coordinator.receive()

    def check(self, welcome: pb.Welcome, address: str) -> None:
        """Check that all these servers belong to the coordinator at `address`, which has sent this welcome.

        Raises:
            PeerGone: if the coordinator is not connected to one of them, or has just connected again.
        """
        for other in self._others:
            if other.welcome.cluster != welcome.cluster:
                raise PeerGone(f"{other.stream.address} is not connected to the coordinator at {address}")
