"""Runs the user's code while heartbeats continue: the server ends the leases of a worker that misses about three."""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
import time
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import Any, TypeVar

from paramserver.models.loading.access import Access
from paramserver.system.linux.progress import Meter
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array
from paramserver.worker.compute import Gradient, GradientComputation, shard_gradient
from paramserver.worker.exchange.stream import Stream

#: If the last step took less than this, the next one runs in the event loop: a thread would cost a third of a
#: millisecond. Gradients of such steps are also sent together, since none is worth its own message.
SHORT_STEP_S = 0.001

T = TypeVar("T")

#: Computes one step: (computation, θ, shard, step, arrays in which the gradient may be written) to its gradient.
Compute = Callable[[GradientComputation, dict[str, Array], int, int, dict[str, Array]], Coroutine[Any, Any, Gradient]]


#: The thread checks at least this often whether a heartbeat is due, since the interval may shrink meanwhile.
CHECK_S = 0.2

#: Pause between heartbeats during a transfer. The server may have sent a shorter interval, which arrives only after θ.
TRANSFER_PAUSE_S = 0.25


class Runner:
    """Runs functions in `executor`, by default one thread, and short steps in the event loop.

    `ProcessRunner` runs the user's code in several processes instead.
    """

    #: How many assignments it computes at the same time.
    processes = 1
    #: Whether other processes read θ and write the gradients, which must then be in shared memory.
    has_children = False

    #: Those of the current stream.
    heartbeats: Heartbeats

    def __init__(self, executor: Executor | None = None) -> None:
        self._executor = executor or ThreadPoolExecutor(max_workers=1, thread_name_prefix="compute")
        self.last_step_s = math.inf
        #: Measures the computing time that is reported to the server.
        self.clock: Callable[[], float] = time.perf_counter

    def begin_job(self, job: Job, access: Access) -> GradientComputation:
        """Return the computation of a new job."""
        return GradientComputation(job, access)

    def place(self, shards: Sequence[int]) -> None:
        """Announce up to `processes` shards that are computed next, at the same time."""

    @property
    def has_short_steps(self) -> bool:
        """Whether the next step will probably take less than `SHORT_STEP_S`."""
        return self.last_step_s < SHORT_STEP_S

    async def in_thread(self, function: Callable[..., T], *arguments: Any) -> T:
        """Run the user's code or read data, while the event loop sends heartbeats."""
        # The thread must know whether its errors may quote files, see `withheld`.
        inside = partial(copy_context().run, function, *arguments)
        return await asyncio.get_running_loop().run_in_executor(self._executor, inside)

    async def gradient(
        self, computation: GradientComputation, theta: dict[str, Array], shard: int, step: int, out: dict[str, Array]
    ) -> Gradient:
        """Compute the model's gradient, see `shard_gradient`."""
        timed = partial(self._timed_step, computation, theta, shard, step, out)
        if self.has_short_steps and computation.data.has_read(shard) and self.heartbeats.can_run_steps:
            return self.heartbeats.run_step(timed)
        # Not as the result of the future, which would keep the gradient in memory until the next step has begun.
        results: list[Gradient] = []
        await self.in_thread(lambda: results.append(timed()))
        return results.pop()

    def _timed_step(self, *arguments: Any) -> Gradient:
        started = time.perf_counter()
        gradient = shard_gradient(*arguments)
        self.last_step_s = time.perf_counter() - started
        return gradient


class Heartbeats:
    """Sends a heartbeat on a stream whenever nothing else was sent for half the interval.

    Normally the event loop sends them. While a model step blocks the loop (see `run_step`), a thread takes over the
    stream and sends them instead. If `meter` shows that tensors are travelling, heartbeats say so.
    """

    def __init__(self, stream: Stream, meter: Meter | None = None) -> None:
        self._stream, self._meter = stream, meter
        #: How long the worker may be silent before a heartbeat is due. None without a job, when the server expects no
        #: heartbeats.
        self._pause_s: float | None = None
        self._changed = asyncio.Event()
        #: Held by the current user of the stream: the event loop, or the thread while the loop runs a step.
        self._owns_stream = threading.Lock()
        self._owns_stream.acquire()
        self._thread: threading.Thread | None = None
        self._ended = threading.Event()

    def set_interval(self, interval_s: float | None) -> None:
        """Send heartbeats at least this often from now on; None: send none."""
        self._pause_s = None if interval_s is None else interval_s / 2
        self._changed.set()

    async def run(self) -> None:
        """Send heartbeats until cancelled."""
        try:
            while True:
                self._changed.clear()
                pause_s = self._pause_s and self._meter and min(self._pause_s, TRANSFER_PAUSE_S)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(pause_s or self._pause_s):
                        await self._changed.wait()
                    continue
                if (transfers := self._transfers()) or self._is_due():
                    await self._stream.send(pb.TrainRequest(heartbeat=pb.Heartbeat(transfers=transfers)))
        finally:
            self._ended.set()

    @property
    def can_run_steps(self) -> bool:
        """Whether `run_step` may be called: a thread can send only on a data channel."""
        return self._stream.uses_data_channel

    def run_step(self, step: Callable[[], T]) -> T:
        """Run a step that is probably short directly in the event loop, which saves a thread switch.

        Heartbeats continue even if it takes long.
        """
        if self._thread is None:
            self._thread = threading.Thread(target=self._run_thread, name="heartbeats", daemon=True)
            self._thread.start()
        self._owns_stream.release()
        try:
            return step()
        finally:
            self._owns_stream.acquire()

    def _run_thread(self) -> None:
        while not self._ended.wait(min(CHECK_S, self._pause_s or CHECK_S)):
            if self._owns_stream.acquire(blocking=False):
                try:
                    if self._is_due():
                        self._stream.send_soon(pb.TrainRequest(heartbeat=pb.Heartbeat()))
                finally:
                    self._owns_stream.release()

    def _transfers(self) -> bool:
        is_quiet = time.monotonic() - self._stream.last_sent >= TRANSFER_PAUSE_S or self._is_due()
        return is_quiet and self._meter is not None and self._meter.has_moved()

    def _is_due(self) -> bool:
        return self._pause_s is not None and time.monotonic() - self._stream.last_sent > self._pause_s
