"""The processes of a script as their workers report them: which is the main one, and when the job ends."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

#: The main process is replaced if its worker is silent for this long while other workers report.
SILENT_S = 10.0

#: Workers take this long to hear of a job, or to find a restarted server.
SETTLE_S = 3.0

#: After the main process has ended, the others get this long to end too. They may be writing the same files.
LINGER_S = 60.0

#: How often in a row a process is started to run the code after the loop, without reaching `join`.
MOST_TAKEOVERS = 3

#: A longer pause between any two reports counts as this much, because the server itself was then frozen or cut off.
_LONGEST_PAUSE_S = 1.0


class Process(NamedTuple):
    """See `ProcessReport` in the protocol."""

    name: str
    exit_status: int | None = None
    is_main: bool = False
    error: str = ""


class Outcome(NamedTuple):
    """How a script has ended."""

    is_done: bool
    reason: str
    exit_status: int = 0


@dataclass(slots=True)
class _Worker:
    seen_at: float
    is_preferred: bool
    processes: Sequence[Process]
    refusal: str
    planned: int


class Processes:
    """Keeps one process the main one, until it has run the script to its end.

    The server writes none of this to disk. Workers repeat which of their processes was the main one, and so a restarted
    server finds it again.

    Invariants:
        - There is at most one main process. One that is replaced is in `restart`, and is never the main one again.
        - The job is done only if the main process has ended with status 0, or if no process has ever called `join`.

    Args:
        is_restored: whether an earlier server has run the job, so that processes may be anywhere in the script.
    """

    def __init__(self, is_restored: bool) -> None:
        #: Empty if there is none. `Loops` chooses it.
        self.main = ""
        #: Whether its worker has heard that it is the main one.
        self.is_confirmed = False
        #: Whether the process itself has heard it.
        self.is_told = False
        #: The process whose output the user sees: the main one, the last one that was, or else the first.
        self.shown = ""
        #: The processes that their workers have to start again, with the reasons.
        self.restart: dict[str, str] = {}
        #: The processes that have got a loop's state, and those that have left a loop without being the main one.
        self.joined: set[str] = set()
        self.passed: set[str] = set()
        #: The processes of the workers that have fallen silent, by worker. They may still run.
        self.unheard: dict[str, list[str]] = {}
        #: Seconds in which reports have arrived.
        self.clock = 0.0
        #: When the last report arrived.
        self.reported_at = -math.inf
        #: Whether processes may have begun before this server knew them.
        self.is_restored = is_restored
        self._workers: dict[str, _Worker] = {}
        self._main_ended_at: float | None = None
        self._takeovers = 0
        self._has_had_main = False

    def report(
        self, worker: str, processes: Sequence[Process], refusal: str, planned: int, is_preferred: bool, now: float
    ) -> None:
        """Take a worker's report. The main process should be on a preferred worker, which is on the owner's machine."""
        self.clock += min(now - self.reported_at, _LONGEST_PAUSE_S) if self._workers else 0.0
        self.reported_at = now
        self._workers[worker] = _Worker(self.clock, is_preferred, processes, refusal, planned)
        self.unheard.pop(worker, None)
        for name in [name for name, each in self._workers.items() if self.clock - each.seen_at >= SILENT_S]:
            self.unheard[name] = [each.name for each in self._workers.pop(name).processes]
        if (main := self.get(self.main)) is None or (main.exit_status or 0) < 0:
            self.replace_main("its worker did not answer" if main is None else "")
        for each in processes:
            if each.is_main and each.name not in self.restart and (each.exit_status or 0) >= 0:
                if self.main not in ("", each.name):
                    self.restart[each.name] = "another process has become the main one"
                    continue
                if not self.main:
                    self.name_main(each.name)
                    self.is_told = True
                self.is_confirmed = True
        if not self._has_had_main:
            self.shown = next(self.running(), self.shown)

    def __iter__(self) -> Iterator[Process]:
        for worker in sorted(self._workers.values(), key=lambda each: not each.is_preferred):
            yield from worker.processes

    def get(self, name: str) -> Process | None:
        """Return a process that a worker has reported."""
        return next((each for each in self if each.name == name), None)

    def running(self) -> Iterator[str]:
        """Yield the processes that have not ended and need not, those of preferred workers first."""
        return (each.name for each in self if each.exit_status is None and each.name not in self.restart)

    def worker_of(self, name: str) -> str:
        """Return the worker of a process; empty if none has reported it."""
        return next((key for key, worker in self._workers.items() if any(p.name == name for p in worker.processes)), "")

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
        return not self.main and (not self.is_restored or self.clock >= SETTLE_S)

    def name_main(self, name: str) -> None:
        """Make a process the main one."""
        if name != self.main:
            self.main, self.shown, self.is_confirmed, self._main_ended_at = name, name, False, None
            self._takeovers, self._has_had_main, self.is_told = 0, True, False

    def tell(self, name: str) -> bool:
        """Return whether a process is the main one, for a message to it."""
        self.is_told |= name == self.main
        return name == self.main

    def replace_main(self, why: str) -> None:
        """Take the role from the main process, and stop it if it still runs."""
        if self.main and why:
            self.restart[self.main] = f"it was the main process, and {why}"
        self.main, self.is_confirmed = "", False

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
            self._main_ended_at = self.clock if self._main_ended_at is None else self._main_ended_at
            others = {name for name in self.running() if self.is_restored or name in self.joined}.difference(idle)
            is_over = not others or self.clock >= self._main_ended_at + LINGER_S
            return Outcome(True, "the main process has ended") if is_over else None
        is_coming = any(name not in self.passed for name in self.running()) or any(p.name in self.restart for p in self)
        if not self.may_name_main or is_coming or self.clock < SETTLE_S:
            return None
        usable = [each.name for each in self if not each.exit_status]
        if usable and not self._has_had_main and (self._takeovers or not self.is_restored):
            return Outcome(True, "the script has not called paramserver.torch.join, so each process ran on its own")
        if usable and self._takeovers < MOST_TAKEOVERS:
            # Only a new start can run the code that this process has skipped.
            self._takeovers += 1
            self.restart[usable[0]] = "the main process is gone, and this one takes over"
            return None
        return self._failure(bool(usable))

    def _failure(self, has_usable: bool) -> Outcome | None:
        if has_usable:
            return Outcome(False, "no process has run the script to its end as the main process")
        for each in self:
            assert each.exit_status is not None
            if each.exit_status > 0:
                return Outcome(False, f"the script ended with exit status {each.exit_status}", each.exit_status)
            reason = f"process {each.name} was killed too often, last by signal {-each.exit_status}"
            return Outcome(False, f"{reason}. Is there enough memory?", 128 - each.exit_status)
        if len(refusals := self.refusals) == len(self._workers) > 0:
            return Outcome(False, "worker {}: {}".format(*min(refusals.items())))
        return None
