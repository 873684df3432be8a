"""The threads of a simulated process. Each is a greenlet that runs in pieces, between the other events.

A thread pauses at its start, at every disk operation, and between blocks of rows. Its pieces are events of its process,
so they are postponed while the process is stopped or its event loop is blocked, and never run once it is killed.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from greenlet import getcurrent, greenlet

if TYPE_CHECKING:
    from tests.simulation.loop import Process


@dataclass(eq=False)
class _Thread:
    #: None for the default executor.
    executor: object
    greenlet: Any
    #: When its next piece runs; infinite while it waits for another thread.
    due: float = math.inf


class Threads:
    """All threads of a process. The default executor runs its functions at the same time, and any other in order."""

    def __init__(self, process: Process) -> None:
        self._process = process
        #: In the order of submission.
        self._unfinished: list[_Thread] = []
        self._running: _Thread | None = None

    @property
    def is_in_thread(self) -> bool:
        """Whether the running code is that of a thread, and not of the event loop."""
        return self._running is not None

    def submit(self, executor: object, function: Callable[[], Any]) -> asyncio.Future[Any]:
        """Begin to run a function, and return the future of its result."""
        process = self._process
        future: asyncio.Future[Any] = process.loop.create_future()
        earlier = [each for each in self._unfinished if executor is not None and each.executor is executor]

        def deliver(set_outcome: Callable[[Any], None], outcome: Any) -> None:
            if not future.cancelled():
                set_outcome(outcome)

        def run() -> None:
            self.wait_until(lambda: all(each.greenlet.dead for each in earlier))
            if future.cancelled():
                return
            self.pause()
            try:
                done = partial(deliver, future.set_result, function())
            except Exception as error:
                done = partial(deliver, future.set_exception, error)
            process.clock.at(process.io_time, process, done)

        thread = _Thread(executor, greenlet(run))
        self._unfinished.append(thread)
        self._run_piece(thread)
        return future

    def pause(self, seconds: float | None = None) -> None:
        """Let other events happen, by default for the duration of a computation. In the event loop, do nothing."""
        if self._running is not None:
            self._schedule(self._running, self._process.delay() if seconds is None else seconds)
            getcurrent().parent.switch()

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Block until other threads have made a condition true. It is tested again after every `notify`."""
        while not condition():
            if self._running is not None:
                self._running.due = math.inf
                getcurrent().parent.switch()
                continue
            # The event loop cannot pause. The threads run ahead of the clock instead, as its own disk operations do.
            thread = min(self._unfinished, key=lambda each: each.due)
            assert thread.due < math.inf, "the event loop and the threads wait for each other"
            self._process.io_time = max(self._process.io_time, thread.due)
            self._run_piece(thread)

    def join(self, executor: object) -> None:
        """Block until an executor has finished its work."""
        self.wait_until(lambda: all(each.executor is not executor for each in self._unfinished))

    def notify(self) -> None:
        """Wake the threads that are in `wait_until`."""
        for thread in self._unfinished:
            if thread.due == math.inf:
                self._schedule(thread, 0.0)

    def unwind(self) -> None:
        """End all threads. Otherwise the garbage collector would run their `finally` blocks, outside their process."""
        while self._unfinished:
            thread = self._unfinished[0]
            self._run_piece(thread, is_last=True)

    def _schedule(self, thread: _Thread, seconds: float) -> None:
        thread.due = due = self._process.io_time + seconds

        def resume() -> None:
            # The piece may already have run ahead of the clock.
            if thread.due == due and not thread.greenlet.dead:
                self._run_piece(thread)

        self._process.clock.at(due, self._process, resume)

    def _run_piece(self, thread: _Thread, is_last: bool = False) -> None:
        before, self._running = self._running, thread
        thread.greenlet.parent = getcurrent()
        try:
            if is_last:
                thread.greenlet.throw()
            else:
                thread.greenlet.switch()
        finally:
            self._running = before
        if thread.greenlet.dead:
            self._unfinished.remove(thread)
            self.notify()


class Executor:
    """Imitates a `ThreadPoolExecutor` with one thread, whose work comes from `run_in_executor`."""

    def __init__(self, threads: Threads) -> None:
        self._threads = threads

    def shutdown(self) -> None:
        self._threads.join(self)


class Lock:
    """Imitates `threading.Lock`. A real lock would block the whole simulation while its holder pauses."""

    def __init__(self, threads: Threads) -> None:
        self._threads = threads
        self._is_locked = False

    def __enter__(self) -> None:
        self._threads.wait_until(lambda: not self._is_locked)
        self._is_locked = True

    def __exit__(self, *_: object) -> None:
        self._is_locked = False
        self._threads.notify()


class PausingLock(Lock):
    """A lock before which a thread pauses, so that others can change what it guards."""

    def __enter__(self) -> None:
        self._threads.pause()
        super().__enter__()
