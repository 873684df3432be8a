"""Tells the owner of a script about processes that hang, fail or stand idle, and restarts those that hang too long."""

from __future__ import annotations

import math
from collections.abc import Callable

from paramserver.server.script_engine.engine import ScriptEngine
from paramserver.server.script_engine.loops import Loops
from paramserver.server.script_engine.processes import WORKER_DISCOVERY_S, Outcome
from paramserver.wire.job.schema import Job
from paramserver.wire.logs import duration

#: The owner is not told about a busy process before this many seconds have passed.
BUSY_WARNING_S = 45.0
#: A busy process is reported only after this many times the duration of the longest round.
BUSY_WARNING_ROUNDS = 3

#: The default limit for a step, including the code between two steps, such as a validation.
HANG_TIMEOUT_S = 1800.0


class ScriptWatch:
    """Checks the processes of a script once a second.

    Args:
        notify: shows the owner a message.
    """

    def __init__(self, loops: Loops, job: Job, notify: Callable[[str], None], now: float) -> None:
        assert job.script is not None
        self._loops = loops
        self._processes = loops.processes
        self._notify = notify
        self._no_worker_timeout_s = job.server.absent_s
        self.hang_s = job.script.hang_s or HANG_TIMEOUT_S
        #: Preparing data or evaluating a model may take hours, so outside the loops only the user's limit applies.
        self._outside_loop_timeout_s = job.script.hang_s or math.inf
        #: The duration of the longest round so far.
        self.longest_round_s = 0.0
        self._round_began_at = self._running_at = now
        #: When each process last waited for the server.
        self._waited_at: dict[str, float] = {}
        #: When the failure of each process was first seen.
        self._failed_at: dict[str, float] = {}
        self._notified: set[object] = set()

    def close_round(self, now: float) -> None:
        """Measure the round that has ended."""
        self.longest_round_s = max(self.longest_round_s, now - self._round_began_at)
        self._round_began_at = now

    def note_waiting(self, process: str, now: float) -> None:
        """Note that a process is held up by others."""
        self._waited_at[process] = now

    def check(self, engine: ScriptEngine, now: float) -> str:
        """Check all processes. Return the reason to fail the job, or an empty string."""
        running = [*self._processes.running()]
        loop = self._loops.open
        if not self._loops.present:
            self._round_began_at = now
        for name in running:
            worker = engine.workers.get(name) if loop is not None and name in loop.admitted else None
            waits = worker is not None and worker.is_waiting and worker.alive and not self._loops.rounds.is_behind(name)
            if waits or name in self._loops.waiting:
                self.note_waiting(name, now)
            since = max(self._waited_at.setdefault(name, now), -math.inf if worker is None else worker.assigned_at)
            self._waited_at[name] = since
            where = "after its loop" if name in self._processes.joined else "before join"
            if worker is None:
                self._check_hang(name, where, since, self._outside_loop_timeout_s, now)
            else:
                self._check_hang(name, f"at step {engine.version}", since, self.hang_s, now)
        for process in self._processes:
            # Delay the report: a bug in the script will soon end the main process too, and one traceback is enough.
            if (process.exit_status or 0) > 0 and now > self._failed_at.setdefault(
                process.name, now
            ) + WORKER_DISCOVERY_S:
                self._report_failure(process.name, process.error)
        if running:
            for worker_name, refusal in self._processes.refusals.items():
                self._notify_once(worker_name, f"worker {worker_name} takes no part: {refusal}")
        for name, reason in self._loops.rounds.without_chunks.items():
            machine = f"the machine of worker {self._processes.worker_of(name)}"
            text = f"{machine} computes gradients, but leaves the adding to others: {reason}"
            self._notify_once(text, text)
        if loop is not None and len(self._loops.present) >= loop.shards and self._loops.waiting:
            parts = "1 part" if loop.shards == 1 else f"{loop.shards} parts"
            advice = f"to use all {len(running)}, begin a new run with --shards {len(running)}"
            self._notify_once("idle", f"processes are idle, because a batch of this run has only {parts}; {advice}")
        if running and now - self._processes.reported_at < WORKER_DISCOVERY_S:
            self._running_at = now
        elif now - self._running_at > BUSY_WARNING_S / 3:
            self._notify_once(
                self._running_at, "no worker runs the script; start one with `paramserver work --accept-code`"
            )
        if 0 < self._no_worker_timeout_s < now - self._running_at:
            return f"no worker has run the script for {duration(self._no_worker_timeout_s)}"
        return ""

    def _check_hang(self, name: str, where: str, since: float, limit_s: float, now: float) -> None:
        if now - since > limit_s:
            self._processes.restart[name] = f"it has made no progress {where} for {duration(limit_s)} (--hang-limit)"
            if name == self._processes.main:
                self._processes.replace_main("")
        elif now - since > max(BUSY_WARNING_S, BUSY_WARNING_ROUNDS * self.longest_round_s):
            then = (
                "--hang-limit would restart it" if limit_s == math.inf else f"it is restarted after {duration(limit_s)}"
            )
            self._notify_once(
                (name, since), f"process {name} has been busy {where} for {duration(now - since)}; if it hangs, {then}"
            )

    def report_failures(self, outcome: Outcome) -> None:
        """At the end of the job, show the errors that the owner has not seen."""
        shown = self._processes.get(self._processes.shown)
        if not outcome.is_done and shown is not None and shown.exit_status:
            # The owner has already seen an error in the output.
            return
        for process in self._processes:
            if (process.exit_status or 0) > 0:
                self._report_failure(process.name, process.error)

    def _report_failure(self, name: str, error: str) -> None:
        error = "" if name == self._processes.shown else f":\n{error.strip()}"
        self._notify_once(
            error.rpartition("\n")[2] or name, f"process {name} has failed, and takes no further part{error}"
        )

    def _notify_once(self, key: object, text: str) -> None:
        if key not in self._notified:
            self._notified.add(key)
            self._notify(text)
