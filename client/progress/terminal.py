"""Shows progress on stderr: a live view on a terminal, otherwise lines of text."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from time import monotonic
from typing import TypeAlias

from paramserver.client.connection.client import Update
from paramserver.client.connection.status import Status
from paramserver.client.progress.status import (
    StepRate,
    idle_workers,
    is_loop,
    mean_staleness,
    missing_workers,
    step,
    steps_done,
    validation,
)
from paramserver.tabular.training_data import TrainingData

#: Called with every update of a job; returns True to stop it.
Progress: TypeAlias = Callable[[Update], object]

#: Share of the steps between two lines, and limits for the time between them.
_TENTH = 0.1
_SOONEST_S = 1.0
_LATEST_S = 10.0
#: Shorter waits are not reported.
_NOTABLE_WAIT_S = 2.0


@contextmanager
def progress_on_stderr(server: str | None = None, is_live: bool = True) -> Iterator[Progress]:
    """Yield a function that shows updates, until the block ends.

    `server` is the address of a running server. If it lacks workers, the view says how to start one.
    Without `is_live`, a terminal also gets lines of text.
    """
    if is_live and sys.stderr.isatty():
        from rich.console import Console
        from rich.live import Live

        from paramserver.client.progress.live import LiveView

        view = LiveView(server or "")
        with Live(view, console=Console(stderr=True), refresh_per_second=8):
            yield WithNotes(view.show)
    else:
        yield WithNotes(PlainLines(server=server or "").show)


class WithNotes:
    """Wraps a view to also print a description of the data and the notes about it. Otherwise, the notes are logged."""

    def __init__(self, show: Progress) -> None:
        self._show = show
        #: Number of notes in the dataset statistics, and the lines that were printed.
        self._notes = -1
        self._printed: set[str] = set()

    def __call__(self, update: Update) -> None:
        """Show an update."""
        stats = update.status.stats
        if update.status.HasField("stats") and len(stats.notes) > self._notes:
            self._notes = len(stats.notes)
            data = TrainingData.of(update.status)
            for line in (str(data), *(f"warning: {note}" for note in data.notes)):
                if line not in self._printed:
                    self._printed.add(line)
                    print(line, file=sys.stderr, flush=True)
        self._show(update)


class PlainLines:
    """Writes lines about a job to stderr; `server` is the address that missing workers should connect to."""

    def __init__(self, server: str = "") -> None:
        self._rate = StepRate()
        self._server = server
        self._advice = ""
        self._has_reported_idle = False
        self._state = ""
        #: Names of the workers that have died and not returned.
        self._dead: set[str] = set()
        self._last_s = float("-inf")
        self._last_step = 0

    def show(self, update: Update) -> None:
        """Process an update, and print a line if one is due."""
        status = update.status
        self._rate.add(status)
        if self._server and status.name and not self._state:
            print(f"job {status.name}", file=sys.stderr, flush=True)
        before, self._advice = self._advice, missing_workers(status, self._server) if self._server else ""
        if self._advice and not before:
            print(self._advice, file=sys.stderr, flush=True)
        if self._server and not self._has_reported_idle and (idle := idle_workers(status)):
            self._has_reported_idle = True
            print(idle, file=sys.stderr, flush=True)
        dead = {worker.name: worker.work for worker in status.left if worker.state == "died"}
        for name in dead.keys() - self._dead:
            print(f"  worker {name} died" + (f" at {dead[name]}" if dead[name] else ""), file=sys.stderr)
        self._dead = set(dead)
        pause_s = monotonic() - self._last_s
        advance = (step(status) - self._last_step) / status.total_steps if status.total_steps else 0.0
        if status.state != self._state or pause_s >= _LATEST_S or (pause_s >= _SOONEST_S and advance >= _TENTH):
            self._write(status)

    def _write(self, status: Status) -> None:
        self._state, self._last_s, self._last_step = status.state, monotonic(), step(status)
        print(line(status, self._rate.steps_per_s), file=sys.stderr, flush=True)
        for wait in status.waiting_for:
            if wait.since_s >= _NOTABLE_WAIT_S:
                print(f"  {wait.reason}", file=sys.stderr, flush=True)


def line(status: Status, steps_per_s: float) -> str:
    """Return the status in one line."""
    if status.state == "waiting":
        return f"{status.state:<10} {status.reason}"
    parts = [f"{status.state:<10} step {steps_done(status)}"]
    if status.HasField("loss"):
        parts.append(f"loss {status.loss:.6g}")
    if steps_per_s:
        parts.append(f"{steps_per_s:.3g} steps/s")
    if status.staleness and not is_loop(status):
        parts.append(f"staleness {mean_staleness(status):.2g}")
    if status.workers:
        parts.append(f"{sum(worker.state == 'ready' for worker in status.workers)} workers")
    if slow := sum(worker.state == "slow" for worker in status.workers):
        parts.append(f"{slow} more left out as too slow")
    if scores := validation(status):
        parts.append(scores)
    return "  ".join(parts)
