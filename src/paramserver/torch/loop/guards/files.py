"""Notices a loop that changes a file which the code before it has used. A restarted process runs that code again."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import torch

from paramserver.torch.loop.replica import process
from paramserver.wire.logs import warn_once

log = logging.getLogger(__name__)

_READ = (
    "{} has changed since the script read it before this loop, so a restarted process would read something else. Give "
    "each fold or phase its own file. Remove code that resumes from a checkpoint, because the run does that itself"
)

_EMPTIED = 'the script opens {} with "w" before the loop, so a restarted process erases its earlier lines. Use "a"'

#: The time of the last change of each file that was used outside the loops, and its message.
_watched: dict[str, tuple[int, str]] = {}


def watch_files() -> None:
    """Begin a loop."""
    for name, is_emptied in [*process.recent.items()]:
        with suppress(OSError):
            # The files in which a kernel shows its state have no size.
            stat = os.stat(name)
            if stat.st_size or is_emptied:
                _watched[name] = stat.st_mtime_ns, _EMPTIED if is_emptied else _READ


def check_files() -> None:
    """Warn of the files that have changed since `watch_files`."""
    for name, (changed_at, message) in _watched.items():
        with suppress(OSError):
            if os.stat(name).st_mtime_ns != changed_at:
                warn_once(log, message.format(os.path.basename(name)))


@contextmanager
def saving_only(is_allowed: Callable[[Path], bool]) -> Iterator[None]:
    """Let `torch.save` skip the other files in this block."""
    original = torch.save

    def save(obj: object, f: Any, *arguments: Any, **named: Any) -> None:
        if not isinstance(f, str | os.PathLike) or is_allowed(Path(f)):
            original(obj, f, *arguments, **named)

    torch.save = save
    try:
        yield
    finally:
        torch.save = original


def is_new(file: Path) -> bool:
    """Return whether a restarted process may save a file before its loop, where its model is still untrained."""
    if file.exists():
        warn_once(log, f"torch.save before the loop does not replace {file}, because the run has trained since")
    return not file.exists()
