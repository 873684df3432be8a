"""Shows progress as lines of text, for logs and pipes."""

from __future__ import annotations

import sys
from time import monotonic

from paramserver.client.connection.client import Update
from paramserver.client.progress.status import StepRate, mean_staleness, missing_workers, step, validation
from paramserver.v1 import paramserver_pb2 as pb

#: Share of the steps between two lines, and limits for the time between them.
_TENTH = 0.1
_SOONEST_S = 1.0
_LATEST_S = 10.0
#: Shorter waits are not reported.
_NOTABLE_WAIT_S = 2.0


class PlainLines:
    """Writes lines about a job to stderr; `server` is the address that missing workers should connect to."""

    def __init__(self, server: str = "") -> None:
        self._rate = StepRate()
        self._server = server
        self._advice = ""
        self._state = ""
        #: Names of the workers that have died and not returned.
        self._dead: set[str] = set()
        self._last_s = float("-inf")
        self._last_step = 0

    def show(self, update: Update) -> None:
        """Process an update, and print a line if one is due."""
        status = update.status
        self._rate.add(status)
        before, self._advice = self._advice, missing_workers(status, self._server) if self._server else ""
        if self._advice and not before:
            print(self._advice, file=sys.stderr, flush=True)
        dead = {worker.name: worker.work for worker in status.left if worker.state == "died"}
        for name in dead.keys() - self._dead:
            print(f"  worker {name} died" + (f" at {dead[name]}" if dead[name] else ""), file=sys.stderr)
        self._dead = set(dead)
        pause_s = monotonic() - self._last_s
        advance = (step(status) - self._last_step) / max(status.total_steps, 1)
        if status.state != self._state or pause_s >= _LATEST_S or (pause_s >= _SOONEST_S and advance >= _TENTH):
            self._write(status)

    def _write(self, status: pb.StatusResponse) -> None:
        self._state, self._last_s, self._last_step = status.state, monotonic(), step(status)
        print(line(status, self._rate.steps_per_s), file=sys.stderr, flush=True)
        for wait in status.waiting_for:
            if wait.since_s >= _NOTABLE_WAIT_S:
                print(f"  {wait.reason}", file=sys.stderr, flush=True)


def line(status: pb.StatusResponse, steps_per_s: float) -> str:
    """Return the status in one line."""
    parts = [f"{status.state:<10} step {step(status)}/{status.total_steps or '?'}"]
    if status.HasField("loss"):
        parts.append(f"loss {status.loss:.6g}")
    if steps_per_s:
        parts.append(f"{steps_per_s:.3g} steps/s")
    if status.staleness:
        parts.append(f"staleness {mean_staleness(status):.2g}")
    if status.workers:
        parts.append(f"{sum(worker.state == 'ready' for worker in status.workers)} workers")
    if scores := validation(status):
        parts.append(scores)
    return "  ".join(parts)
