"""A worker inside your own program: your loop computes the gradients."""

from __future__ import annotations

import asyncio
import contextlib
import math
import queue
import threading
from collections.abc import Coroutine, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any, Self

import grpc

from paramserver.models.batches import Batch
from paramserver.models.loading.access import Access, Trust
from paramserver.models.loading.user_code import check_may_start
from paramserver.models.model import check_gradient
from paramserver.system.sockets import new_event_loop
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobFailed, ParamserverError, Unreachable
from paramserver.wire.job.states import to_word
from paramserver.wire.tensors.layout import Array
from paramserver.wire.transport.address import Server, addresses_of, check_addresses
from paramserver.wire.transport.features import CUSTOM_LOOP_FEATURES
from paramserver.worker.compute import Gradient, GradientComputation
from paramserver.worker.identity import Identity
from paramserver.worker.options import new_name
from paramserver.worker.reconnect import work
from paramserver.worker.session import WorkerSession


class ShardStep:
    """One step of one shard. Compute the mean gradient of `batch` at `theta`, then call `push`.

    Attributes:
        shard: number of the data shard.
        number: number of the step, from 0.
        theta: the parameters, arrays by tensor name in the job's dtype. Read-only, and valid until `push`. With
            `server.durability = "log"` they may be newer than the log on the disk. If the server then crashes, it
            restarts without these last updates, and without the gradients that were computed at them.
        batch: the examples of this step. Features and labels are standardised if the job says so.
    """

    def __init__(
        self, shard: int, number: int, theta: dict[str, Array], batch: Batch, outcome: Future[bool], unpushed: set[int]
    ) -> None:
        self.shard = shard
        self.number = number
        self.theta = theta
        self.batch = batch
        self._result: Future[Gradient] = Future()
        self._acknowledged = outcome
        #: The shards whose steps the server assigned together with this one, until they are pushed.
        self._unpushed = unpushed

    @property
    def is_pushed(self) -> bool:
        """Whether `push` was called."""
        return self._result.done()

    def push(self, gradient: dict[str, Array], *, loss: float, samples: int) -> None:
        """Send a gradient to the server. Returns at once; `wait` tells the outcome.

        Args:
            gradient: the mean gradient over the examples: arrays with the names, shapes and dtypes of `theta`. JAX
                arrays and torch tensors work too.
            loss: the mean loss over the examples.
            samples: the number of examples.

        Raises:
            ModelError: if a name, shape or dtype differs from `theta`, or a value is NaN or infinite.
            ParamserverError: if the step was already pushed, or `samples` is less than 1.
        """
        if self.is_pushed:
            raise ParamserverError(f"shard {self.shard}, step {self.number} was already pushed")
        if samples < 1:
            raise ParamserverError(f"samples is {samples}; it must be at least 1")
        gradient = check_gradient(self.theta, gradient, loss)
        self._unpushed.discard(self.shard)
        self._result.set_result(Gradient(loss, gradient, samples))

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait until the server has applied the gradient, and return True.

        The gradient is then as safe as the job's durability makes it: with `server.durability = "log"`, in modes async
        and ssp, it survives a crash of the server and a power cut.

        False means that the server refused the gradient, or that the job or the connection ended first. If the server
        did not apply it, `Worker.steps` yields the step again.

        In mode sync the server applies the gradients of a round together: push all steps of the round before you wait.

        Raises:
            ParamserverError: if this step, or another one of its round that this worker was given, is not pushed yet.
            TimeoutError: if there is no outcome after `timeout_s` seconds.
        """
        if self._unpushed and not self._acknowledged.done():
            raise ParamserverError(
                f"shard {self.shard}, step {self.number} would wait forever: push all steps of its round first "
                f"({len(self._unpushed)} missing)"
            )
        return self._acknowledged.result(timeout_s)


class Worker:
    """A worker for your own training loop.

    Your program's BLAS and OpenMP threads are not limited, so the last bits of a gradient may depend on the number of
    cores. To get the same bits on every machine, limit the threads to one with `threadpoolctl`.

    Example:
        >>> import numpy as np
        >>> import paramserver as ps
        >>> job = ps.Job.from_dict({
        ...     "task": {"use": "linear_regression"},
        ...     "data": {"source": "builtin:linear"},
        ...     "optimizer": {"name": "sgd"},
        ...     "train": {"steps": 5},
        ... })
        >>> with ps.LocalCluster(workers=0) as cluster, ps.Client(cluster.address) as client:
        ...     job_id = client.submit(job)
        ...     with ps.Worker(cluster.address) as worker:
        ...         for step in worker.steps():
        ...             x, y = step.batch.x, step.batch.y
        ...             error = x @ step.theta["w"] + step.theta["b"] - y
        ...             gradient = {"w": 2 * x.T @ error / len(y), "b": 2 * error.mean(keepdims=True)}
        ...             step.push(gradient, loss=np.mean(error**2), samples=len(y))
        >>> worker.reason
        'all 5 steps are complete'

    Args:
        server: `host:port` or `unix:PATH`; if several servers share θ, all of them, the coordinator first:
            `"coordinator:50051,other:50051"`. If the server may move: `@FILE` with a file that contains the address, or
            a function that returns it.
        name: unique among the server's workers; chosen automatically if empty.
        shards: the data shards that the worker may compute; empty: all.
        base: the directory that relative paths in the job start from; by default the working directory. The job may use
            only data and data functions in this directory.
        connect_timeout_s: how long to wait for the server, at the start and whenever it does not answer; by default
            without a limit.

    Attributes:
        status: how the last job ended, "done" or "stopped"; empty until a job has ended.
        reason: why it ended, in one sentence.

    Raises:
        RequestError: if an address is malformed.
    """

    def __init__(
        self,
        server: Server,
        *,
        name: str = "",
        shards: tuple[int, ...] = (),
        base: str | Path | None = None,
        connect_timeout_s: float = math.inf,
    ) -> None:
        check_may_start("Worker()")
        self.status = ""
        self.reason = ""
        if isinstance(server, str) and not server.startswith("@"):
            check_addresses(server)
        self._server = server
        self._connect_timeout_s = connect_timeout_s
        #: Steps to compute and job endings. The last item is the error that ended the worker.
        self._events: queue.SimpleQueue[ShardStep | pb.JobEnded | BaseException] = queue.SimpleQueue()
        #: The last step that `steps` has yielded.
        self._step: ShardStep | None = None
        #: Runs in `_thread`; None before the `with` block.
        self._task: asyncio.Task[None] | None = None
        self._thread = threading.Thread(target=self._run, name="paramserver-worker", daemon=True)
        self._access = Access(Path(base or ".").resolve(), Trust.BASE)
        self._session: WorkerSession = WorkerSession(
            Identity(name or new_name(), shards, acknowledge=True, features=CUSTOM_LOOP_FEATURES),
            self._access,
            lambda *step: _listen_during(self._session, self._compute(*step)),
            self._events.put,
        )
        #: The current work, and its shards that are not pushed yet.
        self._work: pb.Work | None = None
        self._unpushed: set[int] = set()

    def __enter__(self) -> Self:
        if self._task is not None:
            raise ParamserverError("a Worker can be used in one with block only: create a new one")
        working = work(lambda: addresses_of(self._server), self._session, self._connect_timeout_s)
        self._access.warn_of_wide_base()
        self._task = new_event_loop().create_task(working)
        self._thread.start()
        return self

    def __exit__(self, *_exception: object) -> None:
        assert self._task is not None
        # The loop is closed if the worker has already ended.
        with contextlib.suppress(RuntimeError):
            self._task.get_loop().call_soon_threadsafe(self._task.cancel)
        self._thread.join()

    def steps(self) -> Iterator[ShardStep]:
        """Yield the steps of the current job, or of the next one, until it is done or stopped.

        `status` and `reason` then tell how it ended.

        Raises:
            JobFailed: if the job fails, or this worker cannot do it.
            Unreachable: if the server does not answer for `connect_timeout_s` seconds.
            ParamserverError: if the last step was not pushed, or outside the `with` block.
        """
        if self._task is None:
            raise ParamserverError("steps() works only inside a with block: with Worker(ADDRESS) as worker: …")
        while True:
            if self._step is not None and not self._step.is_pushed:
                raise ParamserverError(f"shard {self._step.shard}, step {self._step.number} was not pushed")
            event = self._events.get()
            if isinstance(event, BaseException):
                # Put the error back, so that every later call raises it too.
                self._events.put(event)
                raise event
            if isinstance(event, pb.JobEnded):
                self.status, self.reason = to_word(pb.JobState, event.status), event.reason
                if self.status not in ("done", "stopped"):
                    raise JobFailed(event.reason)
                return
            self._step = event
            yield event

    def _run(self) -> None:
        """Work until the `with` block ends, and pass on the error that ended the work."""
        assert self._task is not None
        task, loop = self._task, self._task.get_loop()

        async def finish() -> None:
            await task

        end: BaseException = ParamserverError("the worker has left its server: the with block has ended")
        try:
            with asyncio.Runner(loop_factory=lambda: loop) as runner, contextlib.suppress(asyncio.CancelledError):
                runner.run(finish())
        except BaseException as error:
            end = error
        self._events.put(end)

    async def _compute(
        self, computation: GradientComputation, theta: dict[str, Array], shard: int, step: int, _out: dict[str, Array]
    ) -> Gradient:
        """Give a step to the user's loop, and wait for its gradient."""
        work = self._session.work
        if work is not self._work:
            self._work = work
            self._unpushed = {each.shard for each in work.assignments if each.kind == pb.Assignment.KIND_GRADIENT}
        acknowledged = self._session.sent.expect(shard, step)
        batch = await self._session.runner.in_thread(computation.batch, shard, step)
        yielded = ShardStep(shard, step, theta, batch.standardized(), acknowledged, self._unpushed)
        self._events.put(yielded)
        pushed = await asyncio.wrap_future(yielded._result)
        if batch.label_scaling is None:
            return pushed
        return Gradient(*computation.in_unit_of_labels(batch, pushed.loss, pushed.arrays), pushed.samples)


async def _listen_during(session: WorkerSession, computing: Coroutine[Any, Any, Gradient]) -> Gradient:
    """Compute a gradient while receiving the outcome of earlier pushes, which the user may be waiting for."""
    stream, computed = session.servers.first.stream, asyncio.ensure_future(computing)
    try:
        while await stream.arrives(computed):
            received = await stream.receive()
            if received is None or received[0].WhichOneof("kind") not in ("acknowledged", "refusal"):
                # Most likely the end of the stream or of the job.
                stream.put_back(received)
                break
            await session.take_message(*received)
    except (grpc.RpcError, Unreachable):
        session.sent.abandon()
        await computed
        raise
    except asyncio.CancelledError:
        computed.cancel()
        raise
    if not computed.done():
        session.sent.abandon()
    return await computed
