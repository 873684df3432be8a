"""The worker session of a user's loop. It runs in a thread, and hands each assignment to the loop."""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import NamedTuple

import numpy as np

from paramserver.models.loading.access import Access
from paramserver.system.sockets import new_event_loop
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobError
from paramserver.wire.job.schema import Job
from paramserver.wire.statistics.moments import Moments
from paramserver.wire.tensors.layout import Array, Layout
from paramserver.wire.transport.features import FEATURES, LOOP
from paramserver.worker.compute import Gradient, GradientComputation
from paramserver.worker.identity import Identity
from paramserver.worker.reconnect import work
from paramserver.worker.runner import Runner
from paramserver.worker.session import WorkerSession

#: The size that every shard reports. The server only uses it as a bound for the rows of a step.
ROWS = 2**40


class Assigned(NamedTuple):
    """A shard to compute. It brings the sum of the round before."""

    round: pb.Round
    shard: int
    #: The sum, read-only. It is valid only if `is_intact` returns True after it was read.
    vector: dict[str, Array]
    is_intact: Callable[[], bool]
    out: dict[str, Array]
    #: The session waits for it.
    result: Future[Gradient]


#: What the loop hears from the session. An error is the last event.
Event = pb.JobStarted | Assigned | pb.JobEnded | BaseException


class ReplicaSession(WorkerSession):
    """Takes part in the jobs of one run, over any number of connections.

    Args:
        job: the job that this process would submit. It takes part in no other.
        layout: the tensors of the vector.
        platform: how the loop computes.
    """

    def __init__(self, name: str, job: Job, layout: Layout, platform: pb.Platform, transport: str) -> None:
        self.events: queue.SimpleQueue[Event] = queue.SimpleQueue()
        identity, runner = Identity(name, features=(*FEATURES, LOOP)), _Runner(job, layout, platform)
        super().__init__(identity, compute=self._hand_over, on_end=self.events.put, transport=transport, runner=runner)
        #: The round in which the loop is; None until it has a state. Only the loop's thread writes it.
        self.round: int | None = None
        self._task: asyncio.Task[None] | None = None
        self._thread = threading.Thread(target=self._run, name="paramserver-replica", daemon=True)

    def start(self, locate: Callable[[], Sequence[str]], patience_s: float) -> None:
        """Connect in the background; the arguments are those of `reconnect.work`."""
        self._task = new_event_loop().create_task(work(locate, self, patience_s))
        self._thread.start()

    def stop(self) -> None:
        """Leave the job, and wait until the thread has ended."""
        if self._task is not None:
            # The loop is closed if the thread has already ended.
            with contextlib.suppress(RuntimeError):
                self._task.get_loop().call_soon_threadsafe(self._task.cancel)
            self._thread.join()

    def _run(self) -> None:
        assert self._task is not None
        task = self._task

        async def finish() -> None:
            await task

        try:
            with asyncio.Runner(loop_factory=task.get_loop) as runner, contextlib.suppress(asyncio.CancelledError):
                runner.run(finish())
        except BaseException as error:
            self.events.put(error)

    def _join_message(self) -> pb.Join:
        join = super()._join_message()
        # A run outlives its jobs, so it is no failure if the server has forgotten the last one.
        join.ClearField("job_id")
        if self.round is not None:
            join.round = self.round
        return join

    async def _take_job(self, started: pb.JobStarted) -> None:
        await super()._take_job(started)
        if self._fault is None:
            self.events.put(started)

    async def _hand_over(
        self, _computation: GradientComputation, theta: dict[str, Array], shard: int, _step: int, out: dict[str, Array]
    ) -> Gradient:
        exchange, version, result = self._exchange, self.assigned_version, Future[Gradient]()
        assert exchange is not None
        self.events.put(Assigned(self.work.round, shard, theta, lambda: exchange.is_at(version), out, result))
        return await asyncio.wrap_future(result)


class _Runner(Runner):
    def __init__(self, job: Job, layout: Layout, platform: pb.Platform) -> None:
        super().__init__()
        self._job, self._layout, self._platform = job, layout, platform

    def begin_job(self, job: Job, _access: Access) -> GradientComputation:
        if not job.is_loop or job.loop_name != self._job.loop_name:
            raise JobError("this process runs the training loop of another script")
        return _NoComputation(job, self._layout, self._platform)


class _NoComputation(GradientComputation):
    """Answers the questions at the start of a job. The model and the data belong to the loop."""

    def __init__(self, job: Job, layout: Layout, platform: pb.Platform) -> None:
        super().__init__(job)
        self._layout, self.tables, self.platform = layout, {}, platform

    def shard_stats(self, shard: int) -> tuple[pb.ShardStats, Moments | None]:
        return pb.ShardStats(shard=shard, rows=ROWS, features=1), None

    def prepare(self, stats: pb.DatasetStats, moments: Moments | None) -> None:
        pass

    def initial(self, _shard: int) -> dict[str, Array]:
        return self._layout.views(np.zeros(self._layout.size, self._layout.dtype))

    def forget(self, shard: int) -> None:
        pass
