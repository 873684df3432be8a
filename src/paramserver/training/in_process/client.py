"""Trains a job inside this process: the real controller and worker sessions, without processes or sockets.

The model and the data function run in the calling thread, so `print` and a debugger work. With one worker, or in mode
sync, a job is reproducible bit for bit.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from paramserver.client.connection.status import Status
from paramserver.client.connection.updates import Update, as_update
from paramserver.models.loading.access import Access
from paramserver.models.loading.model_names import method_loader
from paramserver.server.controller.controller import Controller
from paramserver.server.engine import events as ev
from paramserver.server.partition.totals import Totals
from paramserver.server.partition.update import CHUNK_BYTES
from paramserver.server.partition.worker_session import Session
from paramserver.server.rpc.status import describe_job
from paramserver.snapshots.snapshot import Snapshot
from paramserver.snapshots.table_files import whole_theta
from paramserver.system.file_writer import cache_folder
from paramserver.system.signals import SignalGuard, until_second_ctrl_c
from paramserver.system.sockets import new_event_loop
from paramserver.training.in_process.direct_steps import DirectSteps
from paramserver.training.in_process.speed import seconds_saved
from paramserver.training.in_process.state import InProcessState
from paramserver.training.results.evaluate import in_data_units
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotReady, StateError
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import Phase
from paramserver.wire.job.timing import Death, Span
from paramserver.wire.logs import warn_if_slow
from paramserver.wire.tensors.layout import Array
from paramserver.wire.transport.features import PROTOCOL
from paramserver.wire.transport.framing import (
    Message,
    decode_server_message,
    decode_worker_message,
    encode,
    frame,
    whole,
)
from paramserver.worker.blas_threads import single_threaded_blas
from paramserver.worker.identity import WorkerIdentity
from paramserver.worker.runner import Compute, Runner
from paramserver.worker.session import WorkerSession

log = logging.getLogger(__name__)

#: Time between the updates of a job in this process.
UPDATE_INTERVAL_S = 0.1

#: How long `forecast` trains. L-BFGS gets the longer time, within which many of its searches finish.
TRIAL_DURATION_S, LBFGS_TRIAL_DURATION_S = 0.5, 1.0

#: L-BFGS usually takes one step for each parameter, within these limits.
LBFGS_STEP_RANGE = 15, 150


class Training:
    """A job with workers w0, w1, … in this process.

    Args:
        start: the state to begin from.
        access: the code and the data that the job may use.
        clock: returns the time in seconds, for the history and the status.
    """

    def __init__(self, start: Snapshot, access: Access, clock: Callable[[], float] = time.monotonic) -> None:
        #: Called with the training after every message that the server has handled.
        self.on_message: Callable[[Training], object] = lambda _: None
        #: Whether another task waits for its turn.
        self.is_awaited: Callable[[], bool] = lambda: False
        self.sessions: dict[str, Session] = {}
        self.controller = Controller(start, self.sessions, clock, 0, method_loader(access))
        self.controller.logs_failures = False
        self.controller.begin(Totals())
        #: Takes the steps of the only worker without messages; None if all steps use messages.
        self.direct: DirectSteps | None = None
        #: Delays signals while the controller handles an event, so that an interrupted job can be saved.
        self.guard = SignalGuard()
        self._access = access
        self._executor: Executor = _CallingThread()
        self._stopped = asyncio.Event()

    async def train(self, *computes: Compute | None) -> None:
        """Train to the end with one worker per argument: its gradient function, or None for the worker's default."""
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
        self, name: str, compute: Compute | None, stream: LocalStream | None = None, shards: tuple[int, ...] = ()
    ) -> asyncio.Task[None]:
        """Start a worker on its own stream, for these shards or else for all.

        Cancelling the task ends the worker without telling the server.
        """
        worker_stream: Any = stream or LocalStream(self)
        session = WorkerSession(
            WorkerIdentity(name, accepts=shards), self._access, compute, runner=Runner(self._executor)
        )
        session.runner.clock = self.controller.clock
        session.logs_failures = False
        task = asyncio.create_task(session.follow(worker_stream))
        # Release the memory's socket explicitly, because the stream is in a reference cycle and is freed late.
        task.add_done_callback(lambda _: setattr(worker_stream, "memory", None))
        return task

    def join(self, join: pb.Join) -> Session:
        """Return the server's side of a new stream."""
        session = self.sessions[join.worker] = Session(join)
        if self.direct is not None:
            session.intercept_grant = self.direct.accept_grant
        secret = session.offer_memory() if self._offers_memory() else b""
        welcome = pb.Welcome(protocol=PROTOCOL, chunk_bytes=CHUNK_BYTES, memory_secret=secret)
        session.send(encode(pb.TrainResponse(welcome=welcome)))
        with self.guard:
            self.controller.welcome(session)
        return session

    def _offers_memory(self) -> bool:
        return self.direct is not None

    def leave(self, name: str) -> None:
        """Tell the server that a worker has died."""
        del self.sessions[name]
        self.feed(ev.Left(name, "the worker died", died=True))

    def feed(self, event: ev.Event) -> None:
        """Let the controller handle an event without interruption."""
        with self.guard:
            self.controller.feed(event)

    def tick(self) -> None:
        """Let the server check its deadlines."""
        # Send a heartbeat for each worker, because their own heartbeats cannot keep up with a simulated clock.
        for name in self.sessions:
            self.feed(ev.Heartbeat(name))
        self.feed(ev.Tick())

    def receive(self, session: Session, message: pb.TrainRequest, payload: memoryview) -> None:
        """Handle a message of a worker."""
        with self.guard:
            self.controller.on_message(session, message, payload)
        self._after_message()

    async def work(self, session: Session) -> None:
        """Take the next steps that need no messages."""
        while self.direct is not None and self.direct.has_work(session):
            self.direct.work(session, self.guard)
            self._after_message()
            while self.is_awaited():
                await asyncio.sleep(0)

    def _after_message(self) -> None:
        self.on_message(self)
        if self.controller.engine.ended:
            self.stop()

    def stop(self) -> None:
        """Make `train` return, whether or not the job has ended."""
        self._stopped.set()


def likely_steps(job: Job, total: int, parameters: int) -> int:
    """Return how many steps a job will probably take, at most `total`."""
    min_steps, max_steps = LBFGS_STEP_RANGE
    return min(total, max(min_steps, min(max_steps, parameters))) if job.optimizer.uses_line_search else total


class InProcessClient(AbstractContextManager["InProcessClient"]):
    """Has the methods of `Client` that a training run needs, and trains its job in the calling thread.

    Use it as a context manager. The job trains while you iterate over `watch`.

    Args:
        job: the job.
        access: the code and the data that the job may use.
        state: a state directory to continue from. Snapshots are saved there, including one after an interruption.
        job_id: the id in snapshots and in the status.
    """

    _state: InProcessState | None = None

    def __init__(self, job: Job, access: Access, state: Path | None = None, job_id: str = "job") -> None:
        start = Snapshot.first(job_id, job)
        with ExitStack() as on_error:
            if state is not None:
                self._state = on_error.enter_context(closing(InProcessState(state)))
                start = replace(self._state.restore(method_loader(access)) or start, job_id=job_id, job=job)
            training = Training(start, access)
            on_error.pop_all()
        if state is not None:
            training.controller.partition.use_folder(state)
        training.direct = DirectSteps(training.controller)
        training.controller.engine.names_workers = False
        if training.controller.engine.ended:
            training.stop()
        self._begin(training, training.train(training.direct.compute), new_event_loop())

    def _begin(self, training: Training, work: Coroutine[Any, Any, None], loop: asyncio.AbstractEventLoop) -> None:
        """Prepare the event loop, and schedule the training coroutine `work` in it."""
        self._training = training
        self._update_due = asyncio.Event()
        training.on_message = self._on_message
        training.is_awaited = self._update_due.is_set
        self._next_update = 0.0
        self._is_trial = False
        self._created_at = time.monotonic()
        #: The number of steps that were finished before this process started.
        self._start_step = training.controller.engine.step
        #: When this process began to train.
        self._started_at = math.inf
        #: Number and time of the first step that the job has finished in this process.
        self._first_step = 0, 0.0
        self._loop = loop
        self._task = loop.create_task(work)

    def __exit__(self, *_: object) -> None:
        if self._state is not None:
            with closing(self._state):
                # Save only if training has stopped. In a notebook, the training thread may still be running.
                if not self._loop.is_running():
                    with until_second_ctrl_c(), warn_if_slow(log, "saving the run; a second Ctrl-C cancels this"):
                        self._state.save(self._training.controller)
        # After Ctrl-C in the user's code, several tasks end with KeyboardInterrupt, and the loop may stop once more.
        self._loop.set_exception_handler(lambda _loop, _context: None)
        while pending := asyncio.all_tasks(self._loop):
            for task in pending:
                task.cancel()
            with suppress(KeyboardInterrupt, RuntimeError):
                _run(self._loop, asyncio.wait(pending), self._training.guard)
        self._loop.close()
        if self._training.direct is not None:
            # Free the memory now instead of waiting for the garbage collector: the controller is in reference cycles.
            self._training.controller.partition.store = None
            for session in self._training.sessions.values():
                session.end()

    def submit(self, _job: Job, **_: object) -> None:
        """Do nothing: the job is there from the start."""

    def forecast(self, workers: int) -> float:
        """Train briefly, and return the seconds that worker processes would save; negative if they would be slower.

        `watch` continues from there.
        """
        self._is_trial = True
        self._train_until_update()
        self._is_trial = False
        controller = self._training.controller
        now = time.monotonic()
        engine = controller.engine
        store = controller.store
        steps = engine.step
        if self._task.done() or not self._first_step[0] or store is None:
            return -math.inf
        last = likely_steps(controller.job, engine.total_steps, store.layout.size)
        # Exclude the first step from the timing if possible, because it may include compilation.
        first_step, since = self._first_step if self._first_step[0] < steps else (self._start_step, self._started_at)
        step_s = (now - since) / (steps - first_step)
        remaining_steps = max(0, last - steps)
        # Subtract the startup time, because worker processes would have to read the data again.
        startup_s = self._started_at - self._created_at
        return seconds_saved(remaining_steps, step_s, controller.job.data.shards, workers) - startup_s

    def watch(self, **_: object) -> Iterator[Update]:
        """Train, and yield an update every `UPDATE_INTERVAL_S` seconds."""
        step = 0
        validated_version = 0
        is_over = False
        history = self._training.controller.history
        while not is_over:
            # The job may be over before the first update; see `forecast`.
            self._train_until_update()
            is_over = self._task.done()
            while True:
                points = history.after(step)
                validations = history.validations_after(validated_version)
                if not points and not validations:
                    break
                update = as_update(self._status(), points, validations)
                step = points[-1].step if points else step
                validated_version = validations[-1].version if validations else validated_version
                yield update
        self._task.result()
        yield Update(self._status(), [])

    def stop(self, *, reason: str, interrupt: bool = False) -> None:
        """Stop the job."""
        with self._training.guard.installed():
            self._training.feed(ev.StopRequested(reason, "interrupt" if interrupt else "request"))
        self._training.stop()

    def pull(self, *, best: bool = False, file: Path | None = None) -> tuple[dict[str, Array], int]:
        """Return the parameters by name, and their version; see `Client.pull`. Only a θ with tables has a `file`."""
        theta, version = self._pull(best, file)
        return in_data_units(self._status(), theta), version

    def _pull(self, best: bool = False, file: Path | None = None) -> tuple[dict[str, Array], int]:
        """Return the parameters as the server holds them, and their version."""
        store = self._training.controller.store
        if store is None:
            raise NotReady("the parameters are not initialised yet")
        # Nothing trains during this call.
        part = store.frozen(best and store.best is not None, is_brief=True)
        try:
            return whole_theta(store.layout, [part], file), part.version
        except OSError as error:
            raise StateError(f"{file or cache_folder()}: cannot be written: {error.strerror}") from None

    def timeline(self) -> tuple[list[Span], list[Death]]:
        """Return nothing: the only worker never waits or dies."""
        return [], []

    def _train_until_update(self) -> None:
        _run(self._loop, self._wait_for_update(), self._training.guard)
        if self._state is not None:
            self._state.save_if_due(self._training.controller)

    async def _wait_for_update(self) -> None:
        """Train until the next update is due, or to the end."""
        due = asyncio.create_task(self._update_due.wait())
        await asyncio.wait([due, self._task], return_when=asyncio.FIRST_COMPLETED)
        due.cancel()
        self._update_due.clear()

    def _on_message(self, training: Training) -> None:
        engine = training.controller.engine
        limit_s = training.controller.job.stop.max_seconds
        now = time.monotonic()
        if engine.phase is Phase.TRAIN and now < self._started_at:
            self._started_at = now
        if not self._first_step[0] and engine.step > self._start_step:
            self._first_step = engine.step, now
        # Tick only for the job's time limit, not for other deadlines: a debugger may pause the worker for hours.
        if limit_s and training.controller.clock() >= engine.train_started + limit_s:
            training.tick()
        trial_s = LBFGS_TRIAL_DURATION_S if training.controller.job.optimizer.uses_line_search else TRIAL_DURATION_S
        # The trial of a continued job must not end while the worker reads its data.
        if self._is_trial and self._start_step and not self._first_step[0]:
            return
        if now >= (self._started_at + trial_s if self._is_trial else self._next_update):
            self._next_update = now + UPDATE_INTERVAL_S
            self._update_due.set()

    def _status(self) -> Status:
        status = describe_job(self._training.controller)
        if self._training.direct is not None:
            # Hide the worker's status and traffic, which are meaningless when the worker is the user's own thread.
            for name in ("workers", "bytes_received", "bytes_sent"):
                status.ClearField(name)
        return Status(status)


def _run(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, object], guard: SignalGuard) -> None:
    """Run the loop until `work` is done. Use another thread if this one has a running loop, as in a notebook."""
    # One BLAS thread, as in worker processes, so that the results are bit-identical.
    with single_threaded_blas():
        if asyncio._get_running_loop() is None:
            with guard.installed():
                loop.run_until_complete(work)
            return
        with ThreadPoolExecutor(1) as thread:
            thread.submit(loop.run_until_complete, work).result()


class LocalStream:
    """The worker's end of a stream to a controller in the same event loop."""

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
                self._training.receive(self._session, message, payload)
            await asyncio.sleep(0)

    async def receive(self) -> tuple[pb.TrainResponse, memoryview] | None:
        """Return the next message of the server and its payload."""
        assert self._session is not None
        while not self._received:
            await self._training.work(self._session)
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
