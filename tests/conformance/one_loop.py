"""Servers and workers of one training in one event loop, on real sockets, real shared memory and real files.

A kill happens just before the gradient of a given (shard, step) is computed. A killed server stops answering, and its
later writes are ignored: a new server starts at its address from a copy of its state directory. A killed worker drops
its streams silently, and a new worker replaces it.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import shutil
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import grpc

from paramserver import Client
from paramserver.models.loading.model_names import method_loader
from paramserver.server.app import OPTIONS, add_services, make_job_manager
from paramserver.server.engine.engine import Engine
from paramserver.server.follower.follower import Follower
from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array, theta_sha256
from paramserver.wire.tensors.partitions import ALONE, Place
from paramserver.wire.transport.data_port import DataPort
from paramserver.wire.transport.grpc_channels import add_port, port_options
from paramserver.worker.compute import GradientComputation
from paramserver.worker.exchange.gradient import Gradient
from paramserver.worker.identity import WorkerIdentity
from paramserver.worker.reconnect import work
from paramserver.worker.session import WorkerSession
from tests.support.processes.cluster import reserve_port
from tests.support.workloads.models import ACCESS, SITES

#: Nothing in these tests takes this long unless it hangs.
DEADLINE_S = 60.0

#: Called before the gradient of a shard and step is computed.
Before = Callable[["OneLoop", int, int], Awaitable[None]]

#: Creates the job. It is called in a thread.
Submit = Callable[[Client], object]


class Killed(BaseException):
    """Ends a worker. For any other exception of a model, the worker reports it and keeps running."""


class Outcome(NamedTuple):
    """How a training ended, as a client sees it."""

    state: str
    reason: str
    version: int
    clock: tuple[int, ...]
    samples: int
    loss: float
    #: Gradients by staleness: (versions, how many).
    staleness: tuple[tuple[int, int], ...]
    #: Hash of all of θ, with the rows of its tables.
    theta_sha256: str
    #: (step, version, loss and metrics) of every validation.
    validations: tuple[tuple[int, int, dict[str, float]], ...]
    #: Version and hash of the θ with the best validation score, or of the last θ if there was no validation.
    best: tuple[int, str]


class Server:
    """One server, across any number of restarts."""

    def __init__(self, place: Place, folder: Path) -> None:
        self.place = place
        self._folder = folder
        self._lives = 0
        #: Set by `OneLoop.train`, which reserves it across restarts.
        self.port = 0
        self._peers: list[str] = []

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    @property
    def state(self) -> Path:
        return self._folder / f"state-{self.place.partition}-{self._lives}"

    async def start(self, peers: list[str]) -> None:
        self._peers = peers
        self._directory = StateDirectory(self.state)
        self.jobs: JobManager | Follower = make_job_manager(self.place, peers, self._directory, method_loader(ACCESS))
        self._server = grpc.aio.server(options=(*OPTIONS, *port_options()))
        self._data_port = DataPort("127.0.0.1", 0)
        add_services(self._server, self.jobs, self._data_port)
        add_port(self._server, self.address)
        await self._server.start()
        self._leading = asyncio.create_task(self.jobs.lead()) if isinstance(self.jobs, JobManager) else None

    async def kill(self) -> None:
        """Kill the server, and restart it from what is on the disk at that moment."""
        await self._server.stop(None)
        await self._written()
        before = self.state
        self._lives += 1
        shutil.copytree(before, self.state)
        await self.end()
        await self.start(self._peers)

    async def _written(self) -> None:
        """Wait for pending writes, because files must not change while they are copied."""
        if isinstance(self.jobs, Follower):
            await asyncio.get_running_loop().run_in_executor(self.jobs._thread, lambda: None)
            if self.jobs.runner is not None and self.jobs.runner.wal is not None:
                await self.jobs.runner.wal.until_written()
            return
        if self.jobs.controller is not None and self.jobs.controller.wal is not None:
            await self.jobs.controller.wal.until_durable()
        await self.jobs.persistence.until_idle()

    async def end(self) -> None:
        self.jobs.end_streams()
        await self._server.stop(None)
        self._data_port.close()
        if self._leading is not None:
            self._leading.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._leading
        await self.jobs.close()
        self._directory.close()
        if isinstance(self.jobs, JobManager):
            self.jobs._timer.cancel()


class OneLoop:
    """`partitions` servers that share θ, and workers that are restarted when they are killed."""

    def __init__(self, folder: Path, transport: str, partitions: int, before: Before) -> None:
        self.servers = [Server(Place(n, partitions) if partitions > 1 else ALONE, folder) for n in range(partitions)]
        #: With "auto", data that the job cannot put into shared memory is sent in messages.
        self._transport = "auto" if transport == "shm" else transport
        #: Whether each server shared memory with a worker, as seen when it computed.
        self.sharing: set[tuple[bool, ...]] = set()
        self._before = before
        self._workers: dict[str, asyncio.Task[None]] = {}
        self.deaths = 0
        #: The earliest step that a worker has computed.
        self.first_step = math.inf

    @property
    def jobs(self) -> JobManager:
        jobs = self.servers[0].jobs
        assert isinstance(jobs, JobManager)
        return jobs

    @property
    def engine(self) -> Engine:
        assert self.jobs.controller is not None
        return self.jobs.controller.engine

    async def train(self, job: Job, workers: list[WorkerIdentity]) -> Outcome:
        """Run a job to its end."""
        return await self._run(lambda client: client.submit(job, job_id="job"), workers)

    async def _run(self, submit: Submit, workers: list[WorkerIdentity]) -> Outcome:
        with contextlib.ExitStack() as reserved:
            for server in self.servers:
                server.port = reserved.enter_context(reserve_port()).getsockname()[1]
            return await self._train(submit, workers)

    async def _train(self, submit: Submit, workers: list[WorkerIdentity]) -> Outcome:
        for server in reversed(self.servers):
            await server.start([peer.address for peer in self.servers[1:]] if server is self.servers[0] else [])
        try:
            async with asyncio.timeout(DEADLINE_S):
                while self.jobs.wait_reason:
                    await asyncio.sleep(0.002)
                for identity in workers:
                    self._start(identity)
                return await asyncio.to_thread(self._submit_and_watch, submit)
        finally:
            for worker in self._workers.values():
                worker.cancel()
            await asyncio.gather(*self._workers.values(), return_exceptions=True)
            for server in self.servers:
                await server.end()

    def _submit_and_watch(self, submit: Submit) -> Outcome:
        with Client(self.servers[0].address) as client:
            # This thread cannot be cancelled, so it must not wait for longer than the test.
            client.absent_s = DEADLINE_S
            # Do not upload the job's folder, which is the whole repository. The workers run in this process.
            client.sends_files = False
            submit(client)
            validations = tuple((v.step, v.version, v.scores) for update in client.watch() for v in update.validations)
            status = client.status()
            (last, _), (best, best_version) = (
                client.pull(best=b) if status.version else ({}, 0) for b in (False, True)
            )
        numbers = (status.state, status.reason, status.version, tuple(status.clock), status.samples, status.loss)
        staleness = tuple(sorted(status.staleness.items()))
        return Outcome(*numbers, staleness, theta_sha256(last), validations, (best_version, theta_sha256(best)))

    def _start(self, identity: WorkerIdentity) -> None:
        worker_session = WorkerSession(identity, SITES.get(identity.site, ACCESS), transport=self._transport)
        worker_session._compute = partial(self._compute, worker_session)
        addresses = [server.address for server in self.servers]
        worker = asyncio.create_task(work(lambda: addresses, worker_session, DEADLINE_S))
        self._workers[identity.name] = worker
        worker.add_done_callback(partial(self._replace, identity))

    def _replace(self, identity: WorkerIdentity, worker: asyncio.Task[None]) -> None:
        if not worker.cancelled() and isinstance(worker.exception(), Killed):
            self.deaths += 1
            self._start(WorkerIdentity(identity.name, identity.accepts, identity.site))

    async def _compute(
        self,
        worker_session: WorkerSession,
        computation: GradientComputation,
        theta: dict[str, Array],
        shard: int,
        step: int,
        out: dict[str, Array],
    ) -> Gradient:
        self.first_step = min(self.first_step, step)
        await self._before(self, shard, step)
        self.sharing.add(tuple(server.shares_memory for server in worker_session.servers))
        return await worker_session.runner.gradient(computation, theta, shard, step, out)
