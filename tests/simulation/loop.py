"""Simulated processes. Each runs real asyncio code in its own event loop. All share one thread and one clock.

A process can be killed, stopped and resumed between any two callbacks. For its threads, see `threads`.
"""

from __future__ import annotations

import asyncio
import heapq
from asyncio import events
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context
from functools import partial
from typing import Any

from tests.simulation.threads import Threads

Action = Callable[[], None]


class Clock:
    """The simulated time, and the queue of all future events."""

    def __init__(self) -> None:
        #: Seconds. Starts above 0, to expose timestamps that were never set.
        self.now = 1000.0
        self._queue: list[tuple[float, int, Process | None, Action]] = []
        self._count = 0

    def at(self, when: float, process: Process | None, action: Action) -> None:
        """Schedule an action in a process (None: outside all processes). Simultaneous actions keep their order."""
        self._count += 1
        heapq.heappush(self._queue, (when, self._count, process, action))

    def step(self) -> Process | None:
        """Run the next action. Return the process that ran it, or None if no event loop has run.

        Raises:
            IndexError: if nothing is left to do.
        """
        when, count, process, action = heapq.heappop(self._queue)
        self.now = max(self.now, when)
        if process is None:
            action()
            return None
        if not process.alive:
            return None
        if process.stopped:
            process.backlog.append(action)
            return None
        if process.busy_until > self.now:
            # The process is waiting for its disk. Postponed actions keep their order.
            heapq.heappush(self._queue, (process.busy_until, count, process, action))
            return None
        return process if process.run(action) else None


class Process:
    """A process of the simulation, on a host of its own."""

    #: The process whose code is running.
    current: Process | None = None

    def __init__(self, name: str, clock: Clock, delay: Callable[[], float]) -> None:
        self.name = name
        self.clock = clock
        self.alive = True
        #: As by SIGSTOP.
        self.stopped = False
        self.stopped_at = 0.0
        self.backlog: deque[Action] = deque()
        #: The event loop is blocked until this time, because a callback waits for the disk.
        self.busy_until = 0.0
        #: The time at which the disk operations of the running code will have finished.
        self.io_time = 0.0
        self.loop = Loop(self)
        #: Draws the duration of a computation in a thread.
        self.delay = delay
        self.on_death: list[Action] = []
        self.errors: list[str] = []
        self.threads = Threads(self)
        #: The disk of its host, if there is one.
        self.disk: Any = None

    def run(self, action: Action) -> bool:
        """Run code in this process, followed by all callbacks that it makes ready. Return whether there were any."""
        before, Process.current = Process.current, self
        loop_before = events._get_running_loop()
        events._set_running_loop(self.loop)
        self.io_time = self.clock.now
        try:
            action()
            ready = self.loop.ready
            has_callbacks = bool(ready)
            while ready and self.alive:
                handle = ready.popleft()
                if not handle._cancelled:
                    handle.run()
        finally:
            events._set_running_loop(loop_before)
            Process.current = before
        self.busy_until = max(self.busy_until, self.io_time)
        return has_callbacks

    def kill(self) -> None:
        """Kill the process between two callbacks, as `kill -9` does."""
        self.alive = False
        for action in self.on_death:
            action()

    def stop(self) -> None:
        """Freeze the process, as SIGSTOP does."""
        self.stopped = True

    def resume(self) -> None:
        """Resume the process and run its postponed actions."""
        self.stopped = False
        for action in self.backlog:
            self.clock.at(self.clock.now, self, action)
        self.backlog.clear()

    def start(self, coroutine: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Start a task, to be called from outside of the process. Its exception is added to `errors`."""
        task = self.loop.create_task(coroutine)
        task.add_done_callback(self._note_failure)
        self.wake()
        return task

    def _note_failure(self, task: asyncio.Task[Any]) -> None:
        if not task.cancelled() and task.exception() is not None:
            self.errors.append(repr(task.exception()))

    def wake(self) -> None:
        """Schedule the ready callbacks of the event loop."""
        self.clock.at(self.clock.now, self, lambda: None)

    def clean_up(self) -> None:
        """Cancel the remaining tasks, and let them unwind. Call this only after the run has its verdict."""
        self.alive = True
        self.run(self.threads.unwind)
        # A task may wait again while it handles its cancellation.
        while pending := [task for task in self.loop.tasks if not task.done()]:
            for task in pending:
                task.cancel()
            self.run(lambda: None)
        self.run(self.threads.unwind)
        self.alive = False
        self.loop.tasks.clear()


class Handle:
    """A callback in an event loop. Imitates `asyncio.TimerHandle`."""

    __slots__ = ("_args", "_callback", "_cancelled", "_context", "_loop")

    def __init__(self, loop: Loop, callback: Any, args: tuple[Any, ...], context: Context | None) -> None:
        self._loop, self._callback, self._args, self._context = loop, callback, args, context
        self._cancelled = False

    def cancel(self) -> None:
        self._cancelled = True

    def cancelled(self) -> bool:
        return self._cancelled

    def run(self) -> None:
        """Run it, as a loop does."""
        try:
            if self._context is None:
                self._callback(*self._args)
            else:
                self._context.run(self._callback, *self._args)
        except Exception as error:
            self._loop.call_exception_handler({"message": f"in {self._callback!r}", "exception": error})


class Loop(asyncio.AbstractEventLoop):
    """The parts of an event loop that the code under test uses."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self.ready: deque[Handle] = deque()
        self.tasks: list[asyncio.Task[Any]] = []

    def time(self) -> float:
        return self._process.clock.now

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def call_soon(self, callback: Any, *args: Any, context: Context | None = None) -> Any:
        handle = Handle(self, callback, args, context)
        self.ready.append(handle)
        return handle

    def call_soon_threadsafe(self, callback: Any, *args: Any, context: Context | None = None) -> Any:
        return self.call_at(self._process.io_time, callback, *args, context=context)

    def call_later(self, delay: float, callback: Any, *args: Any, context: Context | None = None) -> Any:
        return self.call_at(self._process.clock.now + delay, callback, *args, context=context)

    def call_at(self, when: float, callback: Any, *args: Any, context: Context | None = None) -> Any:
        handle = Handle(self, callback, args, context)

        def fire() -> None:
            if not handle._cancelled:
                self.ready.append(handle)

        self._process.clock.at(when, self._process, fire)
        return handle

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, *, name: str | None = None, context: Any = None) -> asyncio.Task[Any]:
        task = asyncio.Task(coro, loop=self, name=name or "task", context=context)
        self.tasks.append(task)
        return task

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:
        return self._process.threads.submit(executor, partial(func, *args))

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if self._process.alive:
            self._process.errors.append(f"{context.get('message')}: {context.get('exception')!r}")
