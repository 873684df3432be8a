"""Collects the Python warnings from a job's code, so that they reach the user who submitted the job.

Python shows all warnings of a process with one function. Several jobs can run in a process, each in its own context, so
the context says where a warning belongs.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from paramserver.models.loading.error_text import is_redacting
from paramserver.wire.security.printable import printable
from paramserver.wire.statistics.notes import MAX_WARNING_CHARS, MAX_WARNINGS, warning_pattern


@dataclass
class _JobWarnings:
    """The warnings of one job."""

    is_shown: bool
    kinds: set[str] = field(default_factory=set)
    #: The first warning of each kind, until `pop_new` returns it.
    new: list[str] = field(default_factory=list)

    def add(self, text: str) -> None:
        if len(self.kinds) < MAX_WARNINGS and warning_pattern(text) not in self.kinds:
            self.kinds.add(warning_pattern(text))
            self.new.append(text)


_collected: ContextVar[_JobWarnings | None] = ContextVar("warnings", default=None)


def collect(is_shown: bool) -> None:
    """Collect the warnings in this context for a new job. With `is_shown`, also write them to stderr."""
    _collected.set(_JobWarnings(is_shown))
    with warnings.catch_warnings():
        # Python shows each warning only once per process. This empty block resets that record.
        pass
    if getattr(warnings.showwarning, "func", None) is not _show:
        warnings.showwarning = partial(_show, warnings.showwarning)


def pop_new() -> list[str]:
    """Return the warnings in this context since the last call, one of each kind."""
    collected = _collected.get()
    return [] if collected is None else [collected.new.pop(0) for _ in range(len(collected.new))]


def add(texts: Iterable[str]) -> None:
    """Collect warnings that `pop_new` has returned in a computing process."""
    if (collected := _collected.get()) is not None:
        for text in texts:
            collected.add(text)


def _show(
    show: Callable[..., None], message: Any, category: type, filename: str, lineno: int, *more: Any, **named: Any
) -> None:
    """Collect a warning; `show` is the former `warnings.showwarning`."""
    collected = _collected.get()
    if collected is not None and len(collected.kinds) < MAX_WARNINGS:
        collected.add(_format_warning(str(message), category.__name__, f"{Path(filename).name}, line {lineno}"))
    if collected is None or collected.is_shown:
        show(message, category, filename, lineno, *more, **named)


def _format_warning(text: str, category: str, place: str) -> str:
    """Format a warning as one line. A restricted worker redacts the message, which may contain data."""
    if is_redacting():
        return f"{category} ({place}), which the worker's log explains"
    return f"{category} ({place}): {printable(' '.join(text.split()))}"[:MAX_WARNING_CHARS]
