"""The thread of a user's loop that talks to the server and to the other processes, while the loop computes."""

from __future__ import annotations

import asyncio
import contextlib
import math
import queue
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from paramserver.system.memory import available_bytes
from paramserver.system.sockets import new_event_loop
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.tensors.layout import Array
from paramserver.wire.transport.shared_memory import MemorySocket
from paramserver.worker.all_reduce.network import Network
from paramserver.worker.all_reduce.participant import Participant, RoundAssigned, RoundClosed
from paramserver.worker.all_reduce.vectors import Vector
from paramserver.worker.exchange.stream import Stream
from paramserver.worker.identity import WorkerIdentity
from paramserver.worker.reconnect import work

#: An event that the session passes to the loop. An error is the last event.
Event = pb.Admission | RoundAssigned | RoundClosed | pb.JobEnded | BaseException

_HEARTBEAT_INTERVAL_S = 0.25

#: The share of the free memory that may hold sums for processes that catch up.
_SPARE_MEMORY_SHARE = 0.25

#: How often the free memory is measured.
_MEMORY_CHECK_INTERVAL_S = 2.0


class ReplicaSession:
    """Takes part in one loop, over any number of connections. It implements `Conversation` and `ParticipantOutputs`.

    Args:
        platform: how the loop computes.
    """

    leave = pb.Leave(reason="it was stopped")

    def __init__(self, identity: WorkerIdentity, loop: pb.Loop, platform: pb.Platform) -> None:
        self._identity = identity
        self._loop = loop
        self._platform = platform
        self.events: queue.SimpleQueue[Event] = queue.SimpleQueue()
        self.joined = False
        self._spare_bytes = 0
        self._measured_at = -math.inf
        #: The loop calls the participant's methods only through `call`.
        self.participant = Participant(identity.name, self)
        self._network = Network(self.participant, self._send)
        #: None unless the server has admitted this process on the current stream.
        self._stream: Stream | None = None
        #: Messages for a stream without a data channel.
        self._outbox = asyncio.Queue[tuple[pb.TrainRequest, Array | None]]()
        #: The calls that `at_once` collects.
        self._calls: list[Callable[[], None]] | None = None
        self._task: asyncio.Task[None] | None = None
        self._thread = threading.Thread(target=self._run, name="paramserver-replica", daemon=True)

    def start(self, locate: Callable[[], Sequence[str]], timeout_s: float) -> None:
        """Connect in the background; the arguments are those of `reconnect.work`."""
        self._task = new_event_loop().create_task(work(locate, self, timeout_s))
        self._thread.start()

    def call(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Call a function in the thread, unless that has ended."""
        if self._calls is not None:
            self._calls.append(partial(function, *arguments))
        elif self._task is not None:
            with contextlib.suppress(RuntimeError):
                self._task.get_loop().call_soon_threadsafe(function, *arguments)

    @contextlib.contextmanager
    def at_once(self) -> Iterator[None]:
        """Wake the thread only once for all calls in a block."""
        self._calls = calls = list[Callable[[], None]]()
        try:
            yield
        finally:
            self._calls = None

        def run_calls() -> None:
            for call in calls:
                call()

        if calls:
            self.call(run_calls)

    def stop(self) -> None:
        """Leave the job, and wait until the thread has ended."""
        if self._task is not None:
            self.call(self._task.cancel)
            self._thread.join()

    def _run(self) -> None:
        assert self._task is not None
        task = self._task

        async def finish() -> None:
            with contextlib.closing(self._network), contextlib.closing(self.participant):
                await task

        def on_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
            # Pass callback errors to the training loop, which could otherwise wait for a lost chunk for ever. Ignore
            # the harmless errors that gRPC's poller raises when there is a second event loop.
            if "handle" not in context or "exception" not in context:
                loop.default_exception_handler(context)
            elif not isinstance(context["exception"], BlockingIOError | asyncio.InvalidStateError):
                self.events.put(context["exception"])

        task.get_loop().set_exception_handler(on_error)
        try:
            with asyncio.Runner(loop_factory=task.get_loop) as runner, contextlib.suppress(asyncio.CancelledError):
                runner.run(finish())
        except BaseException as error:
            self.events.put(error)

    async def attach(self, streams: Sequence[Stream]) -> None:
        """Do nothing: the speed towards the server does not matter."""

    async def follow(self, *streams: Stream) -> None:
        """Join the job, and handle the server's messages until the stream ends."""
        stream = streams[0]
        join = self._identity.join()
        self.joined = False
        self._outbox = asyncio.Queue()
        self._network.server = stream.address
        join.platform.CopyFrom(self._platform)
        join.loop.CopyFrom(self._loop)
        join.loop.machine = self._network.machine
        if self.participant.round is not None:
            join.loop.round = self.participant.round
        await stream.send(pb.TrainRequest(join=join))
        writer = asyncio.create_task(self._write(stream))
        # Discard the writer's exception: the loop below reports a broken stream.
        writer.add_done_callback(lambda task: None if task.cancelled() else task.exception())
        try:
            while (received := await stream.receive()) is not None:
                await self._on_message(stream, *received)
        finally:
            self._stream = None
            writer.cancel()
            # Disconnect from the peers: without a stream, this process would not learn that a peer was removed.
            self._network.disconnect()

    async def _on_message(self, stream: Stream, message: pb.TrainResponse, payload: memoryview) -> None:
        match message.WhichOneof("kind"):
            case "round":
                self.participant.on_round(message.round)
                if message.round.HasField("plan") and self.participant.role is not None:
                    for name in self.participant.role.peers:
                        self._network.call(name)
            case "peer":
                self._network.on_message(message.peer.process, message.peer, payload)
            case "welcome":
                self.joined = True
                # Try the memory socket first, so that a connection within the server's machine can skip encryption.
                stream.memory = MemorySocket.connect(message.welcome.memory_secret)
                if message.welcome.port:
                    await stream.connect(message.welcome.port, message.welcome.token)
            case "job":
                self._stream = stream
                self.participant.on_admission(message.job.admission.round)
                self._network.report()
                self.events.put(message.job.admission)
            case "ended":
                self.events.put(message.ended)

    async def _write(self, stream: Stream) -> None:
        """Send the messages of the outbox, and heartbeats."""
        while True:
            try:
                async with asyncio.timeout(_HEARTBEAT_INTERVAL_S):
                    message = await self._outbox.get()
            except TimeoutError:
                if time.monotonic() >= stream.last_sent + _HEARTBEAT_INTERVAL_S / 2:
                    self._send(pb.TrainRequest(heartbeat=pb.Heartbeat()), None)
            else:
                await stream.send(*message)

    def _send(self, message: pb.TrainRequest, payload: Array | None) -> None:
        """Send a message without waiting. Between two streams it is dropped, since the server then plans again."""
        if self._stream is not None and self._stream.uses_data_channel:
            self._stream.send_soon(message, payload)
        elif self._stream is not None:
            self._outbox.put_nowait((message, payload))

    def to_server(self, progress: pb.Progress) -> None:
        """Send a progress report, with the spare memory and the traffic since the last report."""
        network = self._network
        if time.monotonic() >= self._measured_at + _MEMORY_CHECK_INTERVAL_S:
            self._spare_bytes = int(_SPARE_MEMORY_SHARE * (available_bytes() + self.participant.kept_bytes))
            self._measured_at = time.monotonic()
        progress.spare_bytes = self._spare_bytes
        progress.sent = network.sent
        progress.received = network.received
        network.sent = 0
        network.received = 0
        progress.bytes_per_s = network.rate() if progress.has_sum else 0.0
        self._send(pb.TrainRequest(progress=progress), None)

    def to_peer(self, name: str, message: pb.Peer, data: Array | None = None, whole: Vector | None = None) -> None:
        """Send a message to another process."""
        self._network.send(name, message, data, whole)

    def to_loop(self, event: RoundAssigned | RoundClosed) -> None:
        """Queue an event for the loop's thread."""
        self.events.put(event)
