"""Shows progress on stderr as lines of text."""

from __future__ import annotations

import sys
from collections.abc import Callable
from time import monotonic
from typing import TypeAlias

from paramserver.client.connection.updates import Update
from paramserver.client.progress.advice import idle_workers, missing_workers
from paramserver.client.progress.view import View
from paramserver.client.progress.words import format_count

#: Called with every update of a job; returns True to stop it.
Progress: TypeAlias = Callable[[Update], object]

#: A line is printed whenever this fraction of the job completes, subject to the minimum and maximum interval below.
_PROGRESS_PER_LINE = 0.1
_MIN_LINE_INTERVAL_S = 1.0
_MAX_LINE_INTERVAL_S = 10.0
#: Shorter waits are not reported.
_NOTABLE_WAIT_S = 2.0
_MAX_LISTED_READERS = 8


class PlainLines:
    """Writes lines about a job to stderr; `server` is the address that missing workers should connect to."""

    def __init__(self, server: str = "") -> None:
        self._view = View(server=server)
        self._has_reported_idle = False
        self._has_reported_reading = False
        #: When the last line was written, and how much of the job was done then.
        self._last_s = float("-inf")
        self._last_share = 0.0

    def show(self, update: Update) -> None:
        """Process an update, and print a line if one is due."""
        before = self._view
        view = self._view.after(update.status)
        status = update.status
        self._view = view
        if view.server and status.name and not before.marks:
            _print(f"job {status.name}")
        if (advice := missing_workers(view)) and not missing_workers(before):
            _print(advice)
        if view.server and not self._has_reported_idle and (idle := idle_workers(view)):
            self._has_reported_idle = True
            _print(idle)
        # The caller reports the end of a job, with its warnings.
        for text in status.warnings:
            if status.state == "train" and text not in before.status.warnings:
                _print(f"warning: {text}")
        known = {worker.name for worker in before.dead}
        for worker in view.dead:
            if worker.name not in known:
                _print(f"  worker {worker.name} died" + (f" at {worker.work}" if worker.work else ""))
        pause_s = monotonic() - self._last_s
        share = view.share_done or 0.0
        has_advanced = pause_s >= _MIN_LINE_INTERVAL_S and round(share - self._last_share, 9) >= _PROGRESS_PER_LINE
        readers = {worker.name: worker.reading for worker in status.workers if worker.reading}
        is_first_reading = bool(readers) and not self._has_reported_reading
        if status.state != before.status.state or is_first_reading or pause_s >= _MAX_LINE_INTERVAL_S or has_advanced:
            self._last_s = monotonic()
            self._last_share = share
            _print(f"{status.state:<10} {'  '.join(phrases(view))}")
            for name in sorted(readers)[:_MAX_LISTED_READERS]:
                self._has_reported_reading = True
                _print(f"  worker {name} is {readers[name]}")
            for wait in status.waiting_for:
                if wait.since_s >= _NOTABLE_WAIT_S and wait.worker not in readers:
                    _print(f"  {wait.reason}")


def phrases(view: View) -> list[str]:
    """Return the parts of a line about the progress of a job."""
    if view.status.state == "waiting":
        return [view.status.reason]
    parts = [f"step {view.steps}", *view.numbers]
    if view.rows:
        parts.append(format_count(len(view.names("ready")), "worker"))
    if slow := view.names("slow"):
        parts.append(f"{len(slow)} more left out as too slow")
    if scores := view.validation:
        parts.append(scores)
    return parts


def _print(line: str) -> None:
    print(line, file=sys.stderr, flush=True)
