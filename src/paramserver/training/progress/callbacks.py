"""The values of the argument `progress`: functions, or whether to show the progress, here or in a notebook."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from html import escape
from typing import Any, TypeAlias

import numpy as np

from paramserver.client.connection.client import FINAL_STATES
from paramserver.client.connection.updates import Update
from paramserver.client.progress.terminal import PlainLines, Progress, phrases
from paramserver.client.progress.view import View
from paramserver.client.progress.words import format_seconds
from paramserver.wire.errors import RequestError

#: The argument of `train`. True: show the progress. None: show it in a notebook only. False: show nothing.
ProgressArgument: TypeAlias = Progress | Sequence[Progress] | bool | None

#: A notebook shows the progress only after this time.
_DISPLAY_DELAY_S = 0.5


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
        return notebook_progress() or PlainLines().show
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


def notebook_progress() -> Callable[[Update], None] | None:
    """Return a function that shows progress below the current cell; None outside a notebook."""
    ipython: Any = sys.modules.get("IPython")
    shell = None if ipython is None else ipython.get_ipython()
    if not hasattr(shell, "kernel"):
        return None
    display: Any = ipython.display
    handles: list[Any] = []
    view = View()

    def show(update: Update) -> None:
        nonlocal view
        view = view.after(update.status)
        reading = [f"{worker.name} is {worker.reading}" for worker in update.status.workers if worker.reading]
        if update.seconds < _DISPLAY_DELAY_S and not reading and not handles:
            return
        bar = "" if update.state in FINAL_STATES else f'<progress value="{view.share_done or 0:.3f}"></progress> '
        parts = [update.state, format_seconds(update.seconds), f"epoch {update.epoch:.3g}", *phrases(view)]
        text = " · ".join(parts + reading[:1])
        content = display.HTML(f"<div>{bar}{escape(text)}</div>")
        if handles:
            handles[0].update(content)
        else:
            handles.append(display.display(content, display_id=True))

    return show
