"""The events that wait for a job's controller. It handles them one at a time, in order of arrival."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar

from paramserver.server.controller.remote.remote_partition import Answer, fail
from paramserver.server.engine.events import Event
from paramserver.server.partition.intake import Received
from paramserver.wire.errors import ParamserverError, Unreachable

T = TypeVar("T")


class CompletePush(NamedTuple):
    """Gradients of one worker that have arrived on all servers."""

    gradients: Sequence[Received]
    #: Whether the worker also asks for its next work.
    pulls: bool


class Resumption(NamedTuple):
    """An inbox entry that runs a function, for example to finish an effect after other servers have replied."""

    finish: Callable[[], None]


Entry = Event | CompletePush | Resumption


class Inbox:
    """The queue in front of a controller. It is usually empty: an event is handled within the call that brings it.

    An event has to wait in two cases. It may arise while another is being handled. Or the inbox is paused, because the
    current event needs answers from other servers, or because a thread is copying θ.

    Args:
        serve: handles events until `receive` returns None. It is never called while it is running.
    """

    def __init__(self, serve: Callable[[], None]) -> None:
        self._serve = serve
        self._is_serving = False
        #: Each entry has an event, a function to call once that event is handled, or both.
        self._queue: deque[tuple[Entry | None, Callable[[], None] | None]] = deque()
        self._has_current = False
        self._on_handled: Callable[[], None] | None = None
        #: Continues the current event after a pause.
        self._resumption: Resumption | None = None
        #: The results of `between_events` that are still outstanding.
        self._callers: set[asyncio.Future[Any]] = set()
        #: A consequence of the current event. It is handled next, and counts as a part of that event.
        self.follow_up: Event | None = None
        self.is_paused = False
        #: The number of `pause_during` calls whose delayed events have not all been handled.
        self._backlogs = 0
        #: Why no more events are handled; None until `close`.
        self.closed_by: ParamserverError | None = None
        #: Called whenever an event has been handled.
        self.after_event: Callable[[], None] = lambda: None

    def put(self, event: Entry | None = None, then: Callable[[], None] | None = None) -> None:
        """Let the controller handle an event after all earlier ones, and call `then` afterwards."""
        if self.closed_by is None:
            self._queue.append((event, then))
            self._wake_controller()

    def _wake_controller(self) -> None:
        if self._is_serving or self.is_paused:
            return
        self._is_serving = True
        try:
            self._serve()
        finally:
            self._is_serving = False

    def receive(self) -> Entry | None:
        """Return the next event to handle; None if there is none, or the inbox is paused or closed."""
        event: Entry | None = None
        while event is None and not self.is_paused:
            if self._resumption is not None:
                event = self._resumption
                self._resumption = None
            elif self.follow_up is not None:
                event = self.follow_up
                self.follow_up = None
            elif self._on_handled is not None:
                on_handled = self._on_handled
                self._on_handled = None
                on_handled()
            elif self._has_current:
                self._has_current = False
                self.after_event()
            elif self._queue and self.closed_by is None:
                event, self._on_handled = self._queue.popleft()
                self._has_current = True
            else:
                break
        return event

    def pause(self, answers: Sequence[Answer], resumption: Resumption) -> None:
        """Deliver nothing until all answers have arrived, and then `resumption`. A failed answer closes the inbox."""
        self.is_paused = True
        self._resumption = resumption
        answers[0].add_done_callback(partial(self._on_answer, answers[1:]))

    def _on_answer(self, outstanding: Sequence[Answer], answer: Answer) -> None:
        if self.closed_by is not None:
            return
        if (error := answer.exception()) is not None:
            self.close(Unreachable(str(error)))
        elif outstanding:
            outstanding[0].add_done_callback(partial(self._on_answer, outstanding[1:]))
        else:
            self.is_paused = False
            self._wake_controller()

    def pause_during(self, copying: asyncio.Future[T]) -> asyncio.Future[T]:
        """Deliver nothing until θ is copied, even if the returned future is cancelled. Call this between events."""

        def end_backlog() -> None:
            self._backlogs -= 1

        def resume(_: object) -> None:
            self.is_paused = False
            self.put(then=end_backlog)

        if not copying.done():
            self.is_paused = True
            self._backlogs += 1
            copying.add_done_callback(resume)
        return asyncio.shield(copying)

    @property
    def has_backlog(self) -> bool:
        """Whether events wait because of a copy. Workers may then look late, although their messages have arrived."""
        return self._backlogs > 0

    def between_events(self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Call a function once every event so far is handled, which is usually at once.

        Returns:
            A future for its result. It fails with `closed_by` if the inbox is closed first.
        """
        done: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        def call() -> None:
            if done.done():
                # The caller was cancelled.
                return
            try:
                result = function()
            except Exception as error:
                fail(done, error)
            else:
                if not done.done():
                    done.set_result(result)

        if self.closed_by is not None:
            fail(done, self.closed_by)
        self._callers.add(done)
        done.add_done_callback(self._callers.discard)
        self.put(then=call)
        return done

    async def until_handled(self) -> None:
        """Wait until every event so far is handled.

        Raises:
            ParamserverError: if the inbox is closed first.
        """
        await self.between_events(lambda: None)

    def close(self, error: ParamserverError) -> None:
        """Deliver no more events, and fail every waiting caller with this error."""
        self.closed_by = error
        for caller in self._callers:
            fail(caller, error)
