"""Collects the warnings that a job's code causes in Python, so that they reach the user who submitted the job.

Python shows all warnings of a process with one function. Several jobs can run in a process, each in its own context, so
the context says where a warning belongs.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from paramserver.data.user.access import restriction
from paramserver.wire.notes import MAX_WARNING, MAX_WARNINGS, kind_of
from paramserver.wire.printable import printable


class _Collected:
    """The warnings of one job."""

    def __init__(self, is_shown: bool) -> None:
        self.is_shown = is_shown
        #: The first warning of each kind.
        self._first: dict[str, str] = {}
        self._taken = 0

    def add(self, text: str) -> None:
        if len(self._first) < MAX_WARNINGS:
            self._first.setdefault(kind_of(text), text)

    def take(self) -> list[str]:
        if len(self._first) == self._taken:
            return []
        new = [*self._first.values()][self._taken :]
        self._taken += len(new)
        return new


_collected: ContextVar[_Collected | None] = ContextVar("warnings", default=None)


class _Show:
    """Replaces `warnings.showwarning`."""

    def __init__(self, show: Callable[..., None]) -> None:
        self._show = show

    def __call__(
        self, message: Warning | str, category: type[Warning], filename: str, lineno: int, *more: Any, **named: Any
    ) -> None:
        collected = _collected.get()
        if collected is not None:
            collected.add(_described(str(message), category.__name__, f"{Path(filename).name}, line {lineno}"))
        if collected is None or collected.is_shown:
            self._show(message, category, filename, lineno, *more, **named)


def collect(is_shown: bool) -> None:
    """Collect the warnings in this context for a new job. `is_shown`: this process also writes them to stderr."""
    _collected.set(_Collected(is_shown))
    with warnings.catch_warnings():
        # Python shows a warning once in each process. After this block, it has forgotten which ones it has shown.
        pass
    if not isinstance(warnings.showwarning, _Show):
        warnings.showwarning = _Show(warnings.showwarning)


def take() -> list[str]:
    """Return the warnings in this context since the last call, one of each kind."""
    collected = _collected.get()
    return [] if collected is None else collected.take()


def _described(text: str, category: str, place: str) -> str:
    """Return a warning as one line. A restricted worker withholds the text, which may hold data."""
    if restriction() is not None:
        return f"{category} ({place}), which the worker's log explains"
    return f"{category} ({place}): {printable(' '.join(text.split()))}"[:MAX_WARNING]
