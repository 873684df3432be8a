"""The worker session of a user's loop. It runs in a thread, and hands each assignment to the loop."""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from itertools import dropwhile
from typing import NamedTuple

from paramserver.models.loading.access import Access
from paramserver.system.sockets import new_event_loop
from paramserver.torch.loop.replica.peers import Contribution
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array
from paramserver.worker.compute import Gradient, GradientComputation
from paramserver.worker.exchange.server import WorkGivenUp
from paramserver.worker.identity import Identity
from paramserver.worker.reconnect import work
from paramserver.worker.runner import Runner
from paramserver.worker.session import WorkerSession


class Assigned(NamedTuple):
    """A shard to compute. It brings the sum of the round before."""

    round: pb.Round
    shard: int
    #: The sum, read-only. It is valid only if `is_intact` returns True after it was read.
    vector: Array
    is_intact: Callable[[], bool]
    out: Array
    #: The session waits for it.
    result: Future[Contribution]


#: What the loop hears from the session. An error is the last event.
Event = pb.Admission | Assigned | pb.JobEnded | BaseException


class ReplicaSession(WorkerSession):
    """Takes part in one loop, over any number of connections.

    Args:
        platform: how the loop computes.
    """

    def __init__(self, identity: Identity, loop: pb.Loop, platform: pb.Platform) -> None:
        self.events: queue.SimpleQueue[Event] = queue.SimpleQueue()
        self._loop = loop
        super().__init__(identity, compute=self._hand_over, on_end=self.events.put, runner=_Runner(platform))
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
        # The worker of this process learns of the end of the job, and the client submits a lost one again.
        join.ClearField("job_id")
        join.loop.CopyFrom(self._loop)
        if self.round is not None:
            join.loop.round = self.round
        return join

    async def _take_job(self, started: pb.JobStarted) -> None:
        await super()._take_job(started)
        self.events.put(self._fault or started.admission)

    async def _hand_over(
        self, _computation: GradientComputation, theta: dict[str, Array], shard: int, _step: int, out: dict[str, Array]
    ) -> Gradient:
        [total], [vector] = theta.values(), out.values()
        # If the first shard has no vector, none has.
        for assignment in dropwhile(lambda each: each.shard != shard, self.work.assignments):
            given = await self._ask(assignment.shard, total, vector)
            name = assignment.shard, assignment.term, assignment.step
            attachment = pb.Attachment(data=given.attachment, size=given.resize_to)
            attachment.shard, attachment.term, attachment.step = name
            if not given.has_vector:
                push = attachment.push
                push.shard, push.term, push.step = name
                push.samples, push.loss, push.denominator = given.rows, given.loss, given.weight
                push.version, push.pull = self.work.version, assignment == self.work.assignments[-1]
            await self.servers.send(pb.TrainRequest(attachment=attachment))
            if given.has_vector:
                return Gradient(given.loss, {}, given.rows, given.weight, is_packed=True)
        # The turn has nothing left to push.
        raise WorkGivenUp(asks_again=False)

    async def _ask(self, shard: int, total: Array, out: Array) -> Contribution:
        exchange, version, result = self._exchange, self.assigned_version, Future[Contribution]()
        assert exchange is not None
        self.events.put(Assigned(self.work.round, shard, total, lambda: exchange.is_at(version), out, result))
        return await asyncio.wrap_future(result)


class _Runner(Runner):
    """Loads nothing, because the model and the data belong to the loop."""

    def __init__(self, platform: pb.Platform) -> None:
        super().__init__()
        self._platform = platform

    def begin_job(self, job: Job, _access: Access) -> GradientComputation:
        computation = GradientComputation(job)
        computation.tables, computation.platform = {}, self._platform
        return computation
