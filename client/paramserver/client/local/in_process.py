"""Trains a job inside this process: the real server run and worker sessions, without processes or sockets.

The model and the data function run in the calling thread, so `print` and a debugger work. With one worker, or in mode
sync, a job is reproducible bit for bit.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, Self

from paramserver.client.connection.client import Point, Update, as_update
from paramserver.client.local.direct_run import DirectRun
from paramserver.client.planner.speed import Speed
from paramserver.server.engine import events as ev
from paramserver.server.job.run import Run
from paramserver.server.job.timeline import Span
from paramserver.server.job.worker_session import Session
from paramserver.server.parameters.update import CHUNK_BYTES
from paramserver.server.storage.snapshot import named
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotReady, failure
from paramserver.wire.job import Job
from paramserver.wire.layout import Array
from paramserver.wire.transport.framing import (
    Message,
    decode_server_message,
    decode_worker_message,
    encode,
    frame,
    whole,
)
from paramserver.worker.blas_threads import single_threaded_blas
from paramserver.worker.compute import Gradient, GradientComputation, shard_gradient
from paramserver.worker.identity import Identity
from paramserver.worker.session import Compute, WorkerSession

#: Time between the updates of a job in this process.
UPDATE_EVERY_S = 0.1

#: How long `forecast` trains. L-BFGS gets the longer time, within which many of its searches finish.
TRIAL_S, SEARCH_TRIAL_S = 0.5, 1.0

#: L-BFGS usually takes one step for each parameter, within these limits.
USUAL_STEPS = 15, 150


async def at_once(
    computation: GradientComputation, theta: dict[str, Array], shard: int, step: int, _out: dict[str, Array]
) -> Gradient:
    """Compute the gradient that the job asks for. Nothing depends on how long it takes."""
    return shard_gradient(computation, theta, shard, step)


class Training:
    """A job with workers w0, w1, … in this process.

    Args:
        job: the job, or its sections.
        base: directory that relative paths in the job start from; the working directory if left out.
        on_message: called with the training after every message that the server has handled.
        shares_memory: whether workers put gradients into shared memory instead of messages.
        executor: runs the user's code; the calling thread if left out.
        clock: returns the time in seconds, for the history and the status.
        run: the class of the run.
    """

    def __init__(
        self,
        job: Job | dict[str, Any],
        base: Path | None = None,
        on_message: Callable[[Training], object] = lambda _: None,
        shares_memory: bool = False,
        executor: Executor | None = None,
        clock: Callable[[], float] = time.monotonic,
        run: type[Run] = Run,
    ) -> None:
        self.on_message = on_message
        #: Whether another task waits for its turn.
        self.is_awaited: Callable[[], bool] = lambda: False
        self.sessions: dict[str, Session] = {}
        job = job if isinstance(job, Job) else Job.from_dict(job)
        self.run = run("job", job, self.sessions, clock=clock, term=0)
        self._base = base
        self._shares_memory = shares_memory
        self._executor = executor or _CallingThread()
        self._stopped = asyncio.Event()
        self.clock = clock

    @property
    def theta(self) -> dict[str, Array]:
        """A copy of the parameters by name."""
        assert self.run.store is not None
        return {name: view.copy() for name, view in self.run.store.layout.views(self.run.store.theta).items()}

    def finish(self, *computes: Compute | None) -> Self:
        """Train to the end with one worker per argument: its gradient function, or None for the worker's default.

        Raises:
            Exception: if a worker session fails. A job that fails does not raise; `run.engine` has the reason.
        """
        asyncio.run(self.train(*computes))
        return self

    async def train(self, *computes: Compute | None) -> None:
        """Train as `finish` does, in a running event loop."""
        await self.wait([self.start_worker(f"w{number}", compute) for number, compute in enumerate(computes)])

    async def wait(self, workers: Sequence[asyncio.Task[None]]) -> None:
        """Wait until the job ends, `stop` is called or a worker raises. Then cancel the workers."""
        ended = asyncio.create_task(self._stopped.wait())
        try:
            await asyncio.wait([ended, *workers], return_when=asyncio.FIRST_COMPLETED)
        finally:
            failed = [worker for worker in workers if worker.done()]
            for task in (ended, *workers):
                task.cancel()
            await asyncio.gather(ended, *workers, return_exceptions=True)
        for worker in failed:
            worker.result()

    def start_worker(
        self, name: str, compute: Compute | None = at_once, stream: LocalStream | None = None
    ) -> asyncio.Task[None]:
        """Start a worker on its own stream. Cancelling the task ends the worker without telling the server."""
        own: Any = stream or LocalStream(self)
        session = WorkerSession(Identity(name), self._base, compute, executor=self._executor)
        session.logs_failures = False
        return asyncio.create_task(session.follow(own))

    def join(self, join: pb.Join) -> Session:
        """Return the server's side of a new stream."""
        session = self.sessions[join.worker] = Session(join)
        session.shares_memory = self._shares_memory
        session.send(encode(pb.TrainResponse(welcome=pb.Welcome(protocol=1, chunk_bytes=CHUNK_BYTES))))
        self.run.welcome(session)
        return session

    def leave(self, name: str) -> None:
        """Tell the server that a worker has died."""
        del self.sessions[name]
        self.run.feed(ev.Left(name, "the worker died", died=True))

    def take(self, session: Session, message: pb.TrainRequest, payload: memoryview) -> None:
        """Handle a message of a worker."""
        self.run.take(session, message, payload)
        self._after_message()

    async def work(self, run: DirectRun, session: Session) -> None:
        """Take the next steps of a run without messages."""
        while run.has_work(session):
            run.work(session)
            self._after_message()
            while self.is_awaited():
                await asyncio.sleep(0)

    def _after_message(self) -> None:
        self.on_message(self)
        if self.run.engine.ended:
            self.stop()

    def stop(self) -> None:
        """Make `train` return, whether or not the job has ended."""
        self._stopped.set()


def initialise(job: Job, base: Path | None = None) -> tuple[Run, GradientComputation]:
    """Read the data of a job. Return its run, with the initial parameters, and its gradient computation.

    Raises:
        ParamserverError: if the data or the model are wrong.
    """
    found: list[GradientComputation] = []

    async def stop(
        computation: GradientComputation, _theta: dict[str, Array], _shard: int, _step: int, _out: dict[str, Array]
    ) -> Gradient:
        found.append(computation)
        training.stop()
        return await asyncio.Future()

    training = Training(job, base)
    engine = training.finish(stop).run.engine
    if not found:
        raise failure(engine.failure, engine.reason)
    return training.run, found[0]


def likely_steps(job: Job, total: int, parameters: int) -> int:
    """Return how many steps a job will probably take, at most `total`."""
    least, most = USUAL_STEPS
    return min(total, max(least, min(most, parameters))) if job.optimizer.searches else total


class Forecast(NamedTuple):
    """How long the rest of a training takes in this process, and how much time worker processes would save."""

    left_s: float
    #: Negative if worker processes would take longer.
    saved_s: float


class InProcessClient:
    """Has the methods of `Client` that a training needs, and trains its job in the calling thread.

    Use it as a context manager. The job trains while you iterate over `watch`.
    """

    def __init__(self, job: Job, base: Path) -> None:
        training = Training(job, base, run=DirectRun)
        assert isinstance(training.run, DirectRun)
        self._begin(training, training.train(training.run.compute), asyncio.new_event_loop())

    def _begin(self, training: Training, work: Coroutine[Any, Any, None], loop: asyncio.AbstractEventLoop) -> None:
        """Prepare the event loop, and schedule the training coroutine `work` in it."""
        self._training = training
        self._has_news = asyncio.Event()
        training.on_message, training.is_awaited = self._on_message, self._has_news.is_set
        self._next_update, self._is_trial = 0.0, False
        self._created = time.monotonic()
        #: Number and time of the first step that all shards have finished.
        self._first_step = 0, 0.0
        self._loop = loop
        self._task = loop.create_task(work)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        # After Ctrl-C in the user's code, several tasks end with KeyboardInterrupt, and the loop may stop once more.
        self._loop.set_exception_handler(lambda _loop, _context: None)
        while pending := asyncio.all_tasks(self._loop):
            for task in pending:
                task.cancel()
            with suppress(KeyboardInterrupt, RuntimeError):
                _run(self._loop, asyncio.wait(pending))
        self._loop.close()

    def submit(self, _job: Job, _job_id: str) -> None:
        """Do nothing: the job is there from the start."""

    def forecast(self, workers: int) -> Forecast:
        """Train for a moment, and return how long the rest will take. `watch` continues from there."""
        self._is_trial = True
        _run(self._loop, self._news())
        self._is_trial = False
        run, now = self._training.run, time.monotonic()
        engine, store, steps = run.engine, run.store, min(run.engine.clocks, default=0)
        if self._task.done() or not steps or store is None:
            return Forecast(0.0, -math.inf)
        last = likely_steps(run.job, engine.total_steps, store.layout.size)
        # The first step may have compiled something.
        first_step, since = self._first_step if self._first_step[0] < steps else (0, engine.train_started)
        step_s, left = (now - since) / (steps - first_step), max(0, last - steps)
        # Worker processes would have to read the data again.
        begun_s = engine.train_started - self._created
        speed = Speed(step_s, run.job.data.shards, cores=workers)
        saved_s = left * (step_s - speed.step_s(workers)) - speed.starts_s(workers) - begun_s
        return Forecast(left * step_s, saved_s)

    def watch(self, **_: object) -> Iterator[Update]:
        """Train, and yield an update every `UPDATE_EVERY_S` seconds."""
        last, validated, is_over = Point(0, 0, 0.0, 0.0, 0), 0, False
        history = self._training.run.history
        while not is_over:
            # The job may be over before the first update, see `forecast`.
            _run(self._loop, self._news())
            is_over = self._task.done()
            while True:
                points, validations = history.after(last.step), history.validations_after(validated)
                if not points and not validations:
                    break
                update = as_update(self._status(points[-1] if points else last), points, validations)
                last = update.points[-1] if points else last
                validated = validations[-1].version if validations else validated
                yield update
        self._task.result()
        yield Update(self._status(last), [])

    def stop(self, reason: str) -> None:
        """Stop the job."""
        self._training.run.feed(ev.StopRequested(reason))
        self._training.stop()

    def pull(self, best: bool = False) -> tuple[dict[str, Array], int]:
        """Return the parameters by name, and their version; for `best` see `Client.pull`."""
        store = self._training.run.store
        if store is None:
            raise NotReady("the parameters are not initialised yet")
        if best and store.best is not None:
            return named(store.layout, store.best.theta, store.best.tables), store.best.version
        tables = {} if store.tables is None else store.tables.contents()
        return named(store.layout, store.theta, tables), store.version

    def timeline(self) -> list[Span]:
        """Return nothing: the only worker never waits."""
        return []

    async def _news(self) -> None:
        """Train until the next update is due, or to the end."""
        news = asyncio.create_task(self._has_news.wait())
        await asyncio.wait([news, self._task], return_when=asyncio.FIRST_COMPLETED)
        news.cancel()
        self._has_news.clear()

    def _on_message(self, training: Training) -> None:
        engine, limit_s, now = training.run.engine, training.run.job.stop.max_seconds, time.monotonic()
        if not self._first_step[0] and (steps := min(engine.clocks, default=0)):
            self._first_step = steps, now
        # Other deadlines do not apply: a debugger may stop the only worker for hours.
        if limit_s and training.clock() >= engine.train_started + limit_s:
            training.run.feed(ev.Tick())
        trial_s = SEARCH_TRIAL_S if training.run.job.optimizer.searches else TRIAL_S
        if now >= (engine.train_started + trial_s if self._is_trial else self._next_update):
            self._next_update = now + UPDATE_EVERY_S
            self._has_news.set()

    def _status(self, last: Point | pb.Point) -> pb.StatusResponse:
        run, engine = self._training.run, self._training.run.engine
        return pb.StatusResponse(
            job_id=run.job_id,
            job_json=run.job.to_json(),
            state=engine.phase,
            # The worker's name means nothing to the user here.
            reason=engine.reason.replace("worker w0: ", ""),
            failure=engine.failure,
            version=engine.version,
            clock=engine.clocks,
            total_steps=engine.total_steps,
            samples=engine.samples,
            seconds=last.seconds,
            loss=last.loss if last.step and run.job.privacy is None else None,
            steps_per_epoch=engine.steps_per_epoch,
            validation=run.last_validation,
            best=run.best_validation,
            stats=run.stats,
            moments=b"" if run.moments is None else run.moments.to_flat().tobytes(),
        )


def _run(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, object]) -> None:
    """Run the loop until `work` is done. Use another thread if this one has a running loop, as in a notebook."""
    # One BLAS thread, as in worker processes, so that the results are bit-identical.
    with single_threaded_blas():
        if asyncio._get_running_loop() is None:
            loop.run_until_complete(work)
            return
        with ThreadPoolExecutor(1) as thread:
            thread.submit(loop.run_until_complete, work).result()


class LocalStream:
    """The worker's end of a stream to a run in the same event loop."""

    address = "in process"
    uses_data_channel = False

    def __init__(self, training: Training) -> None:
        self._training = training
        self._received: list[tuple[pb.TrainResponse, memoryview]] = []
        self._session: Session | None = None
        self.last_sent = 0.0

    async def send(self, message: pb.TrainRequest, payload: Array | None = None) -> None:
        """Send a message, followed by its payload."""
        await self.send_all([frame(message, payload)])

    async def send_all(self, messages: Sequence[Message]) -> None:
        """Send messages one by one; other workers run in between."""
        for data in messages:
            message, payload = decode_worker_message(whole(data))
            if message.WhichOneof("kind") == "join":
                self._session = self._training.join(message.join)
            else:
                assert self._session is not None
                self._training.take(self._session, message, payload)
            await asyncio.sleep(0)

    async def receive(self) -> tuple[pb.TrainResponse, memoryview] | None:
        """Return the next message of the server and its payload."""
        assert self._session is not None
        while not self._received:
            if isinstance(self._training.run, DirectRun):
                await self._training.work(self._training.run, self._session)
            messages = await self._session.next_answer()
            assert messages is not None
            self._received = [decode_server_message(whole(data)) for data in messages]
        return self._received.pop(0)


class _CallingThread(Executor):
    """Runs each function immediately, in the thread that submits it."""

    def submit(self, function: Callable[..., Any], /, *arguments: Any, **named: Any) -> Future[Any]:
        future: Future[Any] = Future()
        try:
            future.set_result(function(*arguments, **named))
        except Exception as error:
            future.set_exception(error)
        return future
