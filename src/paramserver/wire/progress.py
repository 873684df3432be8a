"""The progress of a long pass over data or parameters. The pass reports it, and workers and displays observe it."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

from paramserver.wire.job.reading import READING, SHOWN_AFTER_S, describe_reading

_LINE_INTERVAL_S = 10.0


class ReadProgress(NamedTuple):
    """The state of one pass over data. The pass is over when both numbers are equal."""

    done_bytes: int
    total_bytes: int
    #: What the pass does, such as "fetching the parameters".
    activity: str = READING


Observer = Callable[[ReadProgress], None]

_observers: ContextVar[tuple[Observer, ...]] = ContextVar("observers of reading", default=())


@contextmanager
def reading(total_bytes: int, activity: str = READING) -> Iterator[Callable[[int], None]]:
    """Announce that files of this size are being read. Call the result with the number of bytes read so far.

    Every call counts as progress, even with the same number, because one compressed piece may hold many blocks.
    """

    def report(done_bytes: int) -> None:
        notify(ReadProgress(max(0, min(done_bytes, total_bytes - 1)), total_bytes, activity))

    report(0)
    try:
        yield report
    finally:
        notify(ReadProgress(total_bytes, total_bytes, activity))


def notify(progress: ReadProgress) -> None:
    """Tell the observers about progress, which may be that of a process that this one waits for."""
    for observer in _observers.get():
        observer(progress)


@contextmanager
def observing(observer: Observer) -> Iterator[None]:
    """Call `observer` whenever reading advances in this block, or in a task or thread with a copy of its context."""
    outer = _observers.get()
    _observers.set((*outer, observer))
    try:
        yield
    finally:
        _observers.set(outer)


class ProgressLines:
    """An observer that writes a line from time to time during a long pass, and nothing during a short one."""

    def __init__(self, write: Callable[[str], object], clock: Callable[[], float] = time.monotonic) -> None:
        self._write = write
        self._clock = clock
        #: When the next line is due; infinite between passes.
        self._due_at = math.inf

    def __call__(self, progress: ReadProgress, shows_sizes: bool = True) -> None:
        """Write a line if one is due."""
        now = self._clock()
        if progress.done_bytes == progress.total_bytes:
            self._due_at = math.inf
        elif self._due_at == math.inf:
            self._due_at = now + SHOWN_AFTER_S
        elif now >= self._due_at:
            self._due_at = now + _LINE_INTERVAL_S
            self._write(describe_reading(*progress) if shows_sizes else describe_reading(0, 0))
