"""Several servers and their workers in one event loop: real jobs and services, queues in place of sockets."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any, NoReturn

import grpc
import numpy as np
import pytest

from paramserver.models.loading.access import Access
from paramserver.server.controller.export import capture
from paramserver.server.controller.remote.remote_partition import RemotePartition
from paramserver.server.follower.follower import Follower
from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.partition.update import CHUNK_BYTES
from paramserver.server.partition.worker_session import Session
from paramserver.server.rpc.partition_service import PartitionService
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ParamserverError, ProtocolError, StateError, status_code
from paramserver.wire.job.schema import Job
from paramserver.wire.security.ownership import ADMIN
from paramserver.wire.tensors.embeddings import concatenate_table_rows
from paramserver.wire.tensors.layout import Array
from paramserver.wire.tensors.partitions import Place
from paramserver.wire.transport.features import PROTOCOL
from paramserver.wire.transport.framing import (
    Message,
    decode_server_message,
    decode_worker_message,
    encode,
    frame,
    whole,
)
from paramserver.worker.identity import WorkerIdentity
from paramserver.worker.runner import Compute
from paramserver.worker.session import WorkerSession
from tests.support.server.in_process import at_once
from tests.support.server.stream_call import StreamCall

#: Nothing in these tests takes this long unless it hangs.
DEADLINE_S = 30.0

#: Called when θ reaches a given version.
Action = Callable[["Servers"], None]


def gone() -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(
        grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata(), details="in process: gone"
    )


class WatchedSession(Session):
    """A session that reports when it closes."""

    on_close: Callable[[], None]

    def close(self) -> None:
        super().close()
        self.on_close()


class LocalStream:
    """A worker's stream to one server. It breaks when that server is killed."""

    uses_data_channel = False

    def __init__(self, jobs: JobManager | Follower, address: str, shares: bool) -> None:
        self._jobs = jobs
        self._shares = shares
        self._ready: list[tuple[pb.TrainResponse, memoryview]] = []
        self._reading: asyncio.Future[None] | None = None
        self.address = address
        self.session: WatchedSession | None = None
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.last_sent = 0.0

    async def send(self, message: pb.TrainRequest, payload: Array | None = None) -> None:
        await self.send_all([frame(message, payload)])

    async def send_all(self, messages: Sequence[Message]) -> None:
        for message in messages:
            await self._send(*decode_worker_message(whole(message)))

    async def _send(self, message: pb.TrainRequest, view: memoryview) -> None:
        if message.WhichOneof("kind") == "join":
            self._jobs.check(message.join, ADMIN)
            self.session = WatchedSession(message.join)
            self.session.on_close = self.note_end
            welcome = pb.Welcome(protocol=PROTOCOL, chunk_bytes=CHUNK_BYTES, cluster=self._jobs.cluster)
            if self._shares:
                welcome.memory_secret = self.session.offer_memory()
            self.session.send(encode(pb.TrainResponse(welcome=welcome)))
            self._jobs.join(self.session)
        else:
            assert self.session is not None
            if self.session.closed:
                raise gone()
            self._jobs.on_message(self.session, message, view)
        await asyncio.sleep(0)

    async def receive(self) -> tuple[pb.TrainResponse, memoryview] | None:
        if self._reading is not None:
            await self._reading
            self._reading = None
        else:
            await self._read()
        return self._ready.pop(0) if self._ready else None

    async def _read(self) -> None:
        assert self.session is not None
        while not self._ready:
            messages = await self.session.next_answer()
            if messages is None:
                return
            self._ready = [decode_server_message(whole(data)) for data in messages]

    def note_end(self) -> None:
        if not self.ended.done():
            self.ended.set_result(None)

    async def arrives(self, done: asyncio.Future[Any]) -> bool:
        self._reading = self._reading or asyncio.ensure_future(self._read())
        await asyncio.wait((self._reading, done), return_when=asyncio.FIRST_COMPLETED)
        return self._reading.done()

    def close(self) -> None:
        if self._reading is not None:
            self._reading.cancel()
        if self.session is not None:
            self.session.close()
            self._jobs.leave(self.session, "its connection broke")


class Call:
    """Both ends of the coordinator's stream to a partition."""

    def __init__(self, follower: Follower) -> None:
        self._orders: asyncio.Queue[bytes] = asyncio.Queue()
        self._reports: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._error: grpc.aio.AioRpcError | None = None
        self.serving = asyncio.create_task(self._serve(follower))

    async def _serve(self, follower: Follower) -> None:
        end = self

        class Context:
            async def read(self) -> pb.FollowRequest:
                return pb.FollowRequest.FromString(await end._orders.get())

            async def write(self, report: pb.FollowResponse) -> None:
                end._reports.put_nowait(report.SerializeToString())

            async def abort(self, code: grpc.StatusCode, details: str) -> None:
                end._error = grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), details=details)

        context: Any = Context()
        try:
            await PartitionService(follower).Follow(None, context)
        finally:
            self._error = self._error or gone()
            self._reports.put_nowait(None)

    async def write(self, order: pb.FollowRequest) -> None:
        self._orders.put_nowait(order.SerializeToString())

    async def read(self) -> pb.FollowResponse:
        data = await self._reports.get()
        if data is None:
            assert self._error is not None
            raise self._error
        return pb.FollowResponse.FromString(data)

    def cancel(self) -> None:
        self.serving.cancel()


class Servers:
    """K servers that share θ, the coordinator first. If a folder is given, each keeps its state there."""

    def __init__(
        self, count: int, folder: Path | None = None, shares: bool = False, remote_workers: Sequence[str] = ()
    ) -> None:
        self.count = count
        self._folder = folder
        self._shares = shares
        #: Workers that do not use shared memory.
        self._remote_workers = remote_workers
        self._jobs: list[Any] = [None] * count
        self._directories: list[StateDirectory | None] = [None] * count
        self._calls: list[list[Call]] = [[] for _ in range(count)]
        self._leading: asyncio.Task[None] | None = None
        self._pipes: dict[str, list[LocalStream]] = {}
        for number in reversed(range(count)):
            self.start(number)

    @property
    def coordinator(self) -> JobManager:
        found: JobManager = self._jobs[0]
        return found

    async def until_durable(self) -> None:
        run = self.coordinator.controller
        if run is not None and run.wal is not None:
            await run.wal.until_durable()

    def start(self, number: int) -> None:
        directory = None if self._folder is None else StateDirectory(self._folder / str(number))
        self._directories[number] = directory
        if number:
            self._jobs[number] = Follower(Place(number, self.count), directory)
            return
        coordinator = self._jobs[0] = JobManager(directory, [str(n) for n in range(1, self.count)])
        self._leading = asyncio.create_task(coordinator.lead())

    def kill(self, number: int) -> None:
        """Discard everything except the server's directory, and restart it."""
        directory, jobs = self._directories[number], self._jobs[number]
        if number == 0:
            assert self._leading is not None
            self._leading.cancel()
        for call in self._calls[number]:
            call.cancel()
        jobs.end_streams()
        jobs.sessions.clear()
        if isinstance(jobs, JobManager) and jobs.persistence.checkpointer is not None:
            # A dead server takes no more snapshots.
            jobs.persistence.checkpointer._cancel_timers()
            jobs.persistence.checkpointer._start_snapshot = lambda: None  # type: ignore[assignment,method-assign,return-value]
            jobs.persistence.checkpointer = None
        if directory is not None:
            # Its pending writes are lost.
            directory.snapshots.save = directory.snapshots.write_pending = killed  # type: ignore[method-assign]
            directory.snapshots.discard_pending = lambda: None  # type: ignore[method-assign]
            with directory.writing:
                directory.close()
        self.start(number)

    def link(self, address: str, *arguments: Any) -> RemotePartition:
        """Return a replacement for the coordinator's `RemotePartition`."""
        link, servers, number = RemotePartition(address, *arguments), self, int(address)

        class Stub:
            def Follow(self) -> Call:
                call = Call(servers._jobs[number])
                servers._calls[number].append(call)
                servers._calls[0].append(call)
                return call

            def Read(self, request: pb.ReadRequest) -> StreamCall:
                return StreamCall(self._replies(request))

            async def _replies(self, request: pb.ReadRequest) -> AsyncIterator[pb.ReadResponse]:
                context: Any = None
                async for reply in PartitionService(servers._jobs[number]).Read(request, context):
                    yield pb.ReadResponse.FromString(reply.SerializeToString())

        link._stub = Stub()
        return link

    async def work(self, name: str, compute: Compute) -> None:
        """Run a worker that reconnects whenever a server disconnects it."""
        shares = self._shares and name not in self._remote_workers
        worker_session = WorkerSession(
            WorkerIdentity(name),
            compute=compute,
            transport="auto" if shares else "stream",
            access=Access.unrestricted(),
        )
        while True:
            pipes = [LocalStream(jobs, str(n), shares) for n, jobs in enumerate(self._jobs)]
            self._pipes[name] = pipes
            streams: list[Any] = list(pipes)
            try:
                await worker_session.follow(*streams)
            except grpc.RpcError:
                pass
            except ParamserverError as error:
                if status_code(error) is not grpc.StatusCode.UNAVAILABLE and not isinstance(error, ProtocolError):
                    raise
            finally:
                for pipe in pipes:
                    pipe.close()
            await asyncio.sleep(0.002)

    async def train(self, job: Job, computes: dict[str, Compute], actions: dict[int, Action]) -> None:
        """Train to the end. Each action runs once θ has reached its version."""
        while not self.coordinator.followers.all_connected:
            await asyncio.sleep(0.001)
        await self.coordinator.queue.submit("job", job)
        self.workers = {name: asyncio.create_task(self.work(name, c)) for name, c in computes.items()}
        due = sorted(actions)
        while due or not self._ended():
            run = self.coordinator.controller
            if due and run is not None and run.engine.version >= due[0]:
                actions[due.pop(0)](self)
            for worker in self.workers.values():
                if worker.done() and not worker.cancelled():
                    worker.result()
            await asyncio.sleep(0)
        assert self.coordinator.controller is not None
        assert self.coordinator.controller.engine.phase == "done", self.coordinator.controller.engine.reason

    def _ended(self) -> bool:
        run = self.coordinator.controller
        return (
            self.coordinator.followers.all_connected and run is not None and run.phase in ("done", "failed", "stopped")
        )

    def kill_worker(self, name: str, compute: Compute = at_once) -> None:
        """Kill a worker, and restart it under the same name."""
        self.workers[name].cancel()
        self.workers[name] = asyncio.create_task(self.work(name, compute))

    async def theta(self) -> dict[str, Array]:
        """Return all parameters, a table as its keys and rows."""
        run = self.coordinator.controller
        assert run is not None
        assert run.store is not None
        captured = await capture(run)
        flat = np.frombuffer(b"".join([bytes(piece) async for piece in captured.theta]), run.store.layout.dtype)
        found = run.store.layout.whole.views(flat)
        for name, table in zip(run.store.tables.tables if run.store.tables else (), captured.tables, strict=True):
            pieces = [piece async for piece in table]
            assert sum(piece.keys.size for piece in pieces) == pieces[0].total
            found |= concatenate_table_rows([piece.part for piece in pieces]).tensors(name)
        return found

    async def close(self) -> None:
        workers = getattr(self, "workers", {}).values()
        tasks = [*workers, *([self._leading] if self._leading else [])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        calls = [call for calls in self._calls for call in calls]
        for call in calls:
            call.cancel()
        await asyncio.gather(*(call.serving for call in calls), return_exceptions=True)
        for jobs in self._jobs:
            with contextlib.suppress(ParamserverError):
                await jobs.close()
        for directory in self._directories:
            if directory is not None:
                directory.close()


def killed(*_: Any, **_keywords: Any) -> NoReturn:
    """Replace the write of a killed server."""
    raise StateError("killed")


def train(
    monkeypatch: pytest.MonkeyPatch,
    job: Job | dict[str, Any],
    count: int,
    folder: Path | None = None,
    actions: dict[int, Action] | None = None,
    computes: dict[str, Compute] | None = None,
    shares: bool = False,
    remote_workers: Sequence[str] = (),
) -> dict[str, bytes]:
    """Train a job on the given number of servers and return the bits of θ."""
    tables = (job if isinstance(job, Job) else Job.from_dict(job)).model_dump()
    tables["server"]["servers"] = count
    theta: dict[str, Array] = {}

    async def run() -> None:
        async with asyncio.timeout(DEADLINE_S):
            servers = Servers(count, folder, shares, remote_workers)
            monkeypatch.setattr("paramserver.server.jobs.followers.RemotePartition", servers.link)
            try:
                await servers.train(Job.from_dict(tables), computes or {"a": at_once, "b": at_once}, actions or {})
                theta.update(await servers.theta())
            finally:
                await servers.close()

    asyncio.run(run())
    return {name: values.tobytes() for name, values in theta.items()}


def told(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that records the kind of each message from a worker to a follower."""
    kinds: list[str] = []
    send = LocalStream._send

    async def listen(pipe: LocalStream, message: pb.TrainRequest, view: memoryview) -> None:
        if pipe.address != "0":
            kinds.append(str(message.WhichOneof("kind")))
        await send(pipe, message, view)

    monkeypatch.setattr(LocalStream, "_send", listen)
    return kinds
