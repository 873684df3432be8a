"""The processes of a script as their workers report them: which is the main one, and when the job ends."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

#: The main process is replaced if its worker is silent for this long while other workers report.
WORKER_TIMEOUT_S = 10.0

#: The time allowed for workers to discover a job, or to reconnect to a restarted server.
WORKER_DISCOVERY_S = 3.0

#: After the main process has ended, the others get this long to end too. They may be writing the same files.
EXIT_GRACE_S = 60.0

#: How often in a row a process is started to run the code after the loop, without reaching `join`.
MAX_TAKEOVERS = 3

#: Gaps between reports are capped at this length: a longer gap means that the server itself was frozen or cut off.
_MAX_REPORT_GAP_S = 1.0


class Process(NamedTuple):
    """A process as its worker reports it; see `ProcessReport` in the protocol."""

    name: str
    exit_status: int | None = None
    is_main: bool = False
    error: str = ""


class Outcome(NamedTuple):
    """How a script has ended."""

    is_done: bool
    reason: str
    exit_status: int = 0
    #: Whether the script is done without having called `join`.
    never_joined: bool = False


@dataclass(slots=True)
class _Worker:
    seen_at: float
    preference: int
    processes: Sequence[Process]
    refusal: str
    planned: int


class Processes:
    """Ensures that one process has the main role until it has run the script to its end.

    The server writes none of this to disk. Workers repeat which of their processes was the main one, and so a restarted
    server finds it again.

    Invariants:
        - There is at most one main process. One that is replaced is in `restart`, and is never the main one again.
        - The job is done only if the main process has ended with status 0, and its worker has returned its files. If
          no process has ever called `join`, one that has ended with status 0 becomes the main one.

    Args:
        is_restored: whether an earlier server has run the job, so that processes may be anywhere in the script.
    """

    def __init__(self, is_restored: bool) -> None:
        #: The name of the main process; empty if there is none. `Loops` chooses it.
        self.main = ""
        #: Whether the worker of the main process has confirmed that role.
        self.is_confirmed = False
        #: Whether the main process has been told of its role.
        self.is_told = False
        #: The process whose output the user sees: the main one, the last one that was, or else the first.
        self.shown = ""
        #: The processes that their workers have to start again, with the reasons.
        self.restart: dict[str, str] = {}
        #: The processes that have received the state of a loop.
        self.joined: set[str] = set()
        #: The processes that have left a loop without being the main one.
        self.passed: set[str] = set()
        #: The processes of the workers that have fallen silent, by worker. They may still run.
        self.unheard: dict[str, list[str]] = {}
        #: A clock, in seconds, that advances only while reports keep arriving.
        self.clock = 0.0
        #: When the last report arrived.
        self.reported_at = -math.inf
        #: Whether processes may have begun before this server knew them.
        self.is_restored = is_restored
        self._workers: dict[str, _Worker] = {}
        self._main_ended_at: float | None = None
        self._takeovers = 0
        self._has_had_main = False
        self._never_joined = False

    def report(
        self, worker: str, processes: Sequence[Process], refusal: str, planned: int, preference: int, now: float
    ) -> None:
        """Record a worker's report. The worker with the highest `preference` should run the main process."""
        if self._workers:
            self.clock += min(now - self.reported_at, _MAX_REPORT_GAP_S)
        self.reported_at = now
        self._workers[worker] = _Worker(self.clock, preference, processes, refusal, planned)
        self.unheard.pop(worker, None)
        for name in [name for name, record in self._workers.items() if self.clock - record.seen_at >= WORKER_TIMEOUT_S]:
            self.unheard[name] = [process.name for process in self._workers.pop(name).processes]
        if (main := self.get(self.main)) is None or (main.exit_status or 0) < 0:
            self.replace_main("its worker did not answer" if main is None else "")
        for process in processes:
            if process.is_main and process.name not in self.restart and (process.exit_status or 0) >= 0:
                if self.main not in ("", process.name):
                    self.restart[process.name] = "another process has become the main one"
                    continue
                if not self.main:
                    self.name_main(process.name)
                    self.is_told = True
                self.is_confirmed = True
        if not self._has_had_main:
            self.shown = next(self.running(), self.shown)

    def __iter__(self) -> Iterator[Process]:
        for worker in sorted(self._workers.values(), key=lambda each: -each.preference):
            yield from worker.processes

    def get(self, name: str) -> Process | None:
        """Return a process that a worker has reported."""
        return next((process for process in self if process.name == name), None)

    def running(self) -> Iterator[str]:
        """Yield the processes that have not ended and need no restart, those of preferred workers first."""
        return (process.name for process in self if process.exit_status is None and process.name not in self.restart)

    def worker_of(self, name: str) -> str:
        """Return the worker of a process; empty if none has reported it."""
        for worker_name, worker in self._workers.items():
            if any(process.name == name for process in worker.processes):
                return worker_name
        return ""

    @property
    def planned(self) -> list[int]:
        """The number of processes of each worker that has not refused the script; 0 if it has yet to say."""
        return [worker.planned for worker in self._workers.values() if not worker.refusal]

    @property
    def refusals(self) -> dict[str, str]:
        """Why workers cannot run the script, by their names."""
        return {name: worker.refusal for name, worker in self._workers.items() if worker.refusal}

    @property
    def may_name_main(self) -> bool:
        """Whether there is no main process, and none that this server has yet to hear of."""
        return not self.main and (not self.is_restored or self.clock >= WORKER_DISCOVERY_S)

    def name_main(self, name: str) -> None:
        """Make a process the main one."""
        if name != self.main:
            self.main = name
            self.shown = name
            self.is_confirmed = False
            self._main_ended_at = None
            self._takeovers = 0
            self._has_had_main = True
            self.is_told = False

    def tell(self, name: str) -> bool:
        """Return whether a process is the main one, and record that it is being told so."""
        if name == self.main:
            self.is_told = True
        return name == self.main

    def replace_main(self, reason: str) -> None:
        """Take the role from the main process, and stop it if it still runs."""
        if self.main and reason:
            self.restart[self.main] = f"it was the main process, and {reason}"
        self.main = ""
        self.is_confirmed = False
        if self._never_joined:
            self._has_had_main = self._never_joined = False

    def outcome(self, idle: Sequence[str]) -> Outcome | None:
        """Return how the job has ended; None if it continues. This may restart a process to get a main one.

        Args:
            idle: processes that have joined, but can no longer reach the code after the loop.
        """
        if (main := self.get(self.main)) is not None and main.exit_status == 0 and not self.is_told:
            self.replace_main("has ended without hearing of it")
        elif main is not None and main.exit_status is not None:
            if main.exit_status:
                return Outcome(False, f"the script ended with exit status {main.exit_status}", main.exit_status)
            if main.error:
                return Outcome(False, main.error)
            if self._never_joined:
                reason = "the script has not called paramserver.torch.join, so each process ran on its own"
                # The worker confirms the role in the same report in which it would hold back the exit for an upload.
                return Outcome(True, reason, never_joined=True) if self.is_confirmed else None
            if self._main_ended_at is None:
                self._main_ended_at = self.clock
            others = {name for name in self.running() if self.is_restored or name in self.joined}.difference(idle)
            is_over = not others or self.clock >= self._main_ended_at + EXIT_GRACE_S
            return Outcome(True, "the main process has ended") if is_over else None
        has_candidate = any(name not in self.passed for name in self.running())
        is_restarting = any(process.name in self.restart for process in self)
        if not self.may_name_main or has_candidate or is_restarting or self.clock < WORKER_DISCOVERY_S:
            return None
        usable = [process.name for process in self if not process.exit_status]
        if usable and not self._has_had_main and (self._takeovers or not self.is_restored):
            # Name a main process all the same, so that one worker returns the script's files.
            self.name_main(self.shown if self.shown in usable else usable[0])
            self.is_told = self._never_joined = True
            return None
        if usable and self._takeovers < MAX_TAKEOVERS:
            # Restart the process, because that is the only way to run the code it has skipped.
            self._takeovers += 1
            self.restart[usable[0]] = "the main process is gone, and this one takes over"
            return None
        return self._failure(bool(usable))

    def _failure(self, has_usable: bool) -> Outcome | None:
        if has_usable:
            return Outcome(False, "no process has run the script to its end as the main process")
        for process in self:
            assert process.exit_status is not None
            if process.exit_status > 0:
                return Outcome(False, f"the script ended with exit status {process.exit_status}", process.exit_status)
            reason = f"process {process.name} was killed too often, last by signal {-process.exit_status}"
            return Outcome(False, f"{reason}. Is there enough memory?", 128 - process.exit_status)
        refusals = self.refusals
        if refusals and len(refusals) == len(self._workers):
            worker = min(refusals)
            return Outcome(False, f"worker {worker}: {refusals[worker]}")
        return None
