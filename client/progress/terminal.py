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


class LineSchedule:
    """Decides when the next line of progress is printed."""

    def __init__(self) -> None:
        #: When the last line was printed, and the state of the job and the share that was done then.
        self._last_s = float("-inf")
        self._last_state = ""
        self._last_share = 0.0

    def is_due(self, view: View) -> bool:
        """Return whether the state has changed, the job has advanced enough, or the last line is old."""
        pause_s = monotonic() - self._last_s
        # After a crash of the server, the job can go backwards.
        advance = round(abs((view.share_done or 0.0) - self._last_share), 9)
        has_advanced = pause_s >= _MIN_LINE_INTERVAL_S and advance >= _PROGRESS_PER_LINE
        return view.state != self._last_state or has_advanced or pause_s >= _MAX_LINE_INTERVAL_S

    def record(self, view: View) -> None:
        """Record that a line was printed for this view."""
        self._last_s = monotonic()
        self._last_state = view.state
        self._last_share = view.share_done or 0.0


class PlainLines:
    """Writes lines about a job to stderr; `server` is the address that missing workers should connect to."""

    def __init__(self, server: str = "") -> None:
        self._view = View(server=server)
        self._has_reported_idle = False
        self._has_reported_reading = False
        self._schedule = LineSchedule()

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
        readers = {worker.name: worker.reading for worker in status.workers if worker.reading}
        is_first_reading = bool(readers) and not self._has_reported_reading
        if is_first_reading or self._schedule.is_due(view):
            self._schedule.record(view)
            _print(progress_line(view))
            for name in sorted(readers)[:_MAX_LISTED_READERS]:
                self._has_reported_reading = True
                _print(f"  worker {name} is {readers[name]}")
            for wait in status.waiting_for:
                if wait.since_s >= _NOTABLE_WAIT_S and wait.worker not in readers:
                    _print(f"  {wait.reason}")


def progress_line(view: View, state: str = "") -> str:
    """Return the progress of a job on one line, which begins with `state`, by default that of the job."""
    return f"{state or view.state:<10} {'  '.join(phrases(view))}"


def phrases(view: View) -> list[str]:
    """Return the parts of a line about the progress of a job."""
    if view.status.state == "waiting":
        return [view.status.reason]
    parts = [f"{view.count.unit} {view.count}", *view.numbers]
    if view.rows:
        parts.append(format_count(len(view.names("ready")), "worker"))
    if slow := view.names("slow"):
        parts.append(f"{len(slow)} more left out as too slow")
    if scores := view.validation:
        parts.append(scores)
    return parts


def _print(line: str) -> None:
    print(line, file=sys.stderr, flush=True)
