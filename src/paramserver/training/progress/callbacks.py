"""The values of the argument `progress`: functions, or whether to show the progress, here or in a notebook."""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Callable, Sequence
from html import escape
from typing import Any, TypeAlias

import numpy as np

from paramserver.client.connection.client import ENDED, Update, Validation
from paramserver.client.progress.status import StepRate
from paramserver.client.progress.terminal import PlainLines, Progress, line
from paramserver.wire.errors import RequestError

#: What `train` takes. True: show the progress. None: show it in a notebook only. False: show nothing.
ProgressArgument: TypeAlias = Progress | Sequence[Progress] | bool | None

#: Minimum time between two redraws of the line on a terminal.
_PAUSE_S = 0.25

#: Progress is shown only after this time.
_FIRST_S = 0.5


def progress_function(progress: ProgressArgument) -> Progress | None:
    """Return the function that gets the updates of a job; None if there is none.

    Raises:
        RequestError: if the argument has another type.
    """
    if progress is None:
        return notebook_progress()
    if progress is False:
        return None
    if progress is True:
        return notebook_progress() or (_ChangingLine() if sys.stderr.isatty() else PlainLines().show)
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
            width = shutil.get_terminal_size().columns - 1
            text = line(update.status, self._rate.steps_per_s)[:width]
            # Spaces erase the rest of the line: the classic console of Windows would show an escape code as text.
            print(f"\r{text:{width}}", end="\n" if is_over else "", file=sys.stderr, flush=True)


def notebook_progress() -> Callable[[Update], None] | None:
    """Return a function that shows progress below the current cell; None outside a notebook."""
    ipython: Any = sys.modules.get("IPython")
    shell = None if ipython is None else ipython.get_ipython()
    if not hasattr(shell, "kernel"):
        return None
    shown: Any = ipython.display
    handles: list[Any] = []
    validation = ""

    def show(update: Update) -> None:
        nonlocal validation
        if update.validations:
            validation = f" · validation: {scores_text(update.validations[-1])}"
        if update.seconds < _FIRST_S:
            return
        content = shown.HTML(f"<div>{_line(update)}{escape(validation)}</div>")
        if handles:
            handles[0].update(content)
        else:
            handles.append(shown.display(content, display_id=True))

    return show


def _line(update: Update) -> str:
    """Return a bar, the epoch, the time and the loss."""
    loss = "" if update.loss is None else f" · loss {update.loss:.6g}"
    state = "" if update.state == "train" else f" · {escape(update.state)}"
    bar = "" if update.state in ENDED else f'<progress value="{update.step}" max="{update.total_steps}"></progress> '
    steps = f"step {update.step} of {update.total_steps}"
    return f"{bar}{steps} · epoch {update.epoch:.3g} · {update.seconds:.1f} s{state}{loss}"


def scores_text(validation: Validation) -> str:
    """Return the scores of a validation in one line."""
    return ", ".join(f"{name} {value:.6g}" for name, value in validation.scores.items())
