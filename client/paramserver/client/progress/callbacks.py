"""The values of the argument `progress`: functions, or whether to show the progress."""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Callable, Sequence
from typing import TypeAlias

import numpy as np

from paramserver.client.connection.client import ENDED, Update
from paramserver.client.progress import notebook
from paramserver.client.progress.plain import PlainLines, line
from paramserver.client.progress.status import StepRate
from paramserver.wire.errors import RequestError

#: Called with every update of a job; returns True to stop it.
Progress: TypeAlias = Callable[[Update], object]

#: What `train` takes. True: show the progress. None: show it in a notebook only. False: show nothing.
ProgressArgument: TypeAlias = Progress | Sequence[Progress] | bool | None

#: Minimum time between two redraws of the line on a terminal.
_PAUSE_S = 0.25


def progress_function(progress: ProgressArgument) -> Progress | None:
    """Return the function that gets the updates of a job; None if there is none.

    Raises:
        RequestError: if the argument has another type.
    """
    if progress is None:
        return notebook.progress()
    if progress is False:
        return None
    if progress is True:
        return notebook.progress() or (_ChangingLine() if sys.stderr.isatty() else PlainLines().show)
    if callable(progress):
        return progress
    if not isinstance(progress, list | tuple) or not all(map(callable, progress)):
        raise RequestError(f"progress is {progress!r}; True, False, a function or a list of functions is expected")

    def call_all(update: Update) -> bool:
        # Every function gets the update, even if the first one asks to stop.
        answers = [function(update) for function in progress]
        return any(map(asks_to_stop, answers))

    return call_all


def asks_to_stop(answer: object) -> bool:
    """Return whether a `progress` callback returned True. Other truthy values do not count."""
    return isinstance(answer, bool | np.bool) and bool(answer)


class _ChangingLine:
    """A line on a terminal that shows the last update."""

    def __init__(self) -> None:
        self._rate = StepRate()
        self._next_s = 0.0
        self._has_ended = False

    def __call__(self, update: Update) -> None:
        """Show an update, unless the line was redrawn only a moment ago."""
        self._rate.add(update.status)
        # Several updates can have the final state.
        has_ended, is_over = self._has_ended, update.state in ENDED
        if not has_ended and (is_over or time.monotonic() >= self._next_s):
            self._next_s, self._has_ended = time.monotonic() + _PAUSE_S, is_over
            # A terminal cannot overwrite a line that it has wrapped.
            text = line(update.status, self._rate.steps_per_s)[: shutil.get_terminal_size().columns - 1]
            print(f"\r{text}\x1b[K", end="\n" if is_over else "", file=sys.stderr, flush=True)
