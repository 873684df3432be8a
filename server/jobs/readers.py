"""Tracks clients that are still reading the outcome or parameters of a finished job. The next job waits for them."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from paramserver.wire.errors import Busy

#: Seconds that a client has to request the parameters after the job ends, and the longest it may pause while reading.
READ_GRACE_S = 2.0

#: After this many seconds, only clients that are reading the parameters hold the next job back.
MAX_WAIT_S = 5.0

#: Maximum number of clients to wait for after their streams have ended.
MAX_ENDED_STREAMS = 1000


class Readers:
    """The clients that follow one server's job. Belongs to the event loop."""

    def __init__(self) -> None:
        #: Open streams, with the time of the last message of each.
        self._open: dict[object, float] = {}
        #: End times of streams whose clients may still request the parameters, oldest first.
        self._ended: deque[float] = deque(maxlen=MAX_ENDED_STREAMS)
        self._stream_ended = asyncio.Event()
        self._pulls = 0
        #: When a job began whose client has not appeared yet; None once it has.
        self._expected_at: float | None = None

    def reserve_result(self) -> None:
        """Hold a starting job's result for its client, because a short job can end before the client watches it."""
        self._expected_at = _now()

    @contextmanager
    def watching(self) -> Iterator[Callable[[], None]]:
        """Count a client that watches the job. Call the yielded function after every message."""
        with self._reading() as note_sent:
            try:
                yield note_sent
            finally:
                self._ended.append(_now())

    @contextmanager
    def pulling(self) -> Iterator[Callable[[], None]]:
        """Count a client that reads the parameters, see `watching`. If its stream breaks, it may repeat the request."""
        if self._ended:
            self._ended.popleft()
        with self._reading() as note_sent:
            self._pulls += 1
            try:
                yield note_sent
            except BaseException:
                self._ended.append(_now())
                raise
            finally:
                self._pulls -= 1

    async def until_gone(self, job_id: str) -> None:
        """Wait until no client needs the job. Clients that have stopped reading do not count.

        Raises:
            Busy: if a client still reads the parameters after `MAX_WAIT_S`.
        """
        began = _now()
        while (until := self._needed_until(began)) > _now():
            if _now() >= began + MAX_WAIT_S:
                if not self._pulls:
                    # Stop waiting for watchers, or a viewer could block the queue by watching the job repeatedly.
                    return
                raise Busy(f"job {job_id} is no longer running, but a client still reads its result")
            self._stream_ended.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(min(until, began + MAX_WAIT_S)):
                    await self._stream_ended.wait()

    def _needed_until(self, began: float) -> float:
        """Return when the last client counts as gone if all stay idle; open streams get `READ_GRACE_S` from `began`."""
        while self._ended and self._ended[0] + READ_GRACE_S <= _now():
            self._ended.popleft()
        times = [*self._ended, *(max(began, last) for last in self._open.values())]
        return (
            max(times if self._expected_at is None else [*times, self._expected_at], default=-READ_GRACE_S)
            + READ_GRACE_S
        )

    @contextmanager
    def _reading(self) -> Iterator[Callable[[], None]]:
        stream = object()
        self._expected_at = None

        def note_sent() -> None:
            self._open[stream] = _now()

        note_sent()
        try:
            yield note_sent
        finally:
            del self._open[stream]
            self._stream_ended.set()


def _now() -> float:
    return asyncio.get_running_loop().time()
