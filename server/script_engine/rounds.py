"""The rounds of a script's loop: when one closes, when it is repeated, and how a process catches up."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from paramserver.server.engine.placement.balance import PLAN_INTERVAL_S
from paramserver.server.script_engine.planning import Traits, make_plan, shards_by_process
from paramserver.v1 import paramserver_pb2 as pb

#: How long the first round waits for new processes to load the state.
FIRST_ROUND_WAIT_S = 60.0
#: How long a later round waits for new processes to load the state.
LATE_JOIN_WAIT_S = 2.0

#: How long sums are retained for an unresponsive process.
SUM_RETENTION_S = 60.0

# A lagging process must reduce its lag within this many rounds and seconds. Otherwise the others wait for it.
CATCH_UP_WINDOW_ROUNDS = 4
CATCH_UP_WINDOW_S = 1.0

#: The server's memory for the results of closed rounds.
_MAX_RESULTS_BYTES = 256 << 20
#: The memory that one result needs besides its attachments.
_RESULT_OVERHEAD_BYTES = 2048


class Send(NamedTuple):
    """Send a process a message."""

    process: str
    message: pb.Round


class GiveUp(NamedTuple):
    """A process has missed a sum that nobody has any more."""

    process: str


class Close(NamedTuple):
    """A round has closed, with the process and the part of each shard."""

    round: int
    parts: list[tuple[str, pb.Part]]


class Open(NamedTuple):
    """A round begins, perhaps not for the first time."""

    allocation: dict[str, list[int]]


Effect = Send | GiveUp | Close | Open


@dataclass(slots=True)
class _Process:
    traits: Traits
    #: The round of the last report. The process no longer needs the sums before that one.
    round: int
    seen_at: float
    #: The memory in which the process can keep the sums of earlier rounds.
    spare_bytes: float = math.inf
    #: The process has nothing to compute in its round.
    waits: bool = False
    #: The process was sent the result of its round.
    is_answered: bool = False
    #: The reducer from which the process fetches the sum of its round; empty if it needs none.
    source: str = ""
    #: The process is in the next plan.
    is_ready: bool = False
    #: The last measurement of a process that is catching up: the open round, its distance from that round, the time.
    last_lag_sample: tuple[int, int, float] | None = None


class _ClosedRound(NamedTuple):
    result: pb.RoundResult
    plan: pb.Plan
    #: The bytes of all earlier sums, and of all earlier results.
    bytes_before: tuple[int, int]


class RoundScheduler:
    """Schedules the rounds of the admitted processes. Call `decide` after every other method that changes something.

    - A round closes when every process of the plan has the sum. No process uses a sum before that.
    - If a process of the plan is lost, or a connection between two of them, the round is repeated with a new plan.
    - A process that has missed rounds gets their results one by one, and fetches the sums from a reducer. The others
      continue meanwhile, as long as their memory for sums lasts.

    Args:
        round: the open round.
        last_plan: at least the number of every earlier plan of the job.
    """

    def __init__(self, shards: int, round: int, last_plan: int) -> None:
        self._shards = shards
        self.round = round
        self.plan = pb.Plan(number=last_plan)
        self._processes: dict[str, _Process] = {}
        #: The shards of each process in the open round; empty if the round needs a new plan.
        self.allocation: dict[str, list[int]] = {}
        self._reports: dict[str, pb.Progress] = {}
        #: Why reducers of the plan own no chunks.
        self.without_chunks: dict[str, str] = {}
        #: The rounds that a process may still need, the oldest first.
        self._closed_rounds: dict[int, _ClosedRound] = {}
        self._cumulative_bytes = 0, 0
        #: The round of a state that is being saved for new processes.
        self.awaited: int | None = None
        self._waits_until = self._planned_at = -math.inf

    def admits(self, round: int) -> bool:
        """Return whether a new process may begin with the state of this round."""
        return round in (self.round, self.awaited)

    def is_behind(self, name: str) -> bool:
        """Return whether a process may still need a sum from another one."""
        process = self._processes.get(name)
        if process is None:
            return False
        has_sum = process.is_answered and not process.source
        needed_round = process.round + 1 if has_sum else process.round
        return needed_round < self.round

    def await_processes(self, now: float) -> None:
        """Keep the sums from now on for new processes, until `awaited` is reset, and wait a moment for them."""
        self.awaited = self.round
        self._waits_until = now + (LATE_JOIN_WAIT_S if self._closed_rounds else FIRST_ROUND_WAIT_S)

    def join(self, name: str, traits: Traits, round: int, now: float) -> None:
        """Add a process that has the state of a round, or is about to load it."""
        self.lose(name)
        self._processes[name] = _Process(traits, round, now)

    def lose(self, name: str, other: str | None = None) -> None:
        """Note that messages of a process may have been lost: all of them, or those to and from another one."""
        if name in self.allocation and (other is None or other in self.allocation):
            self.allocation = {}
        for fetcher, process in self._processes.items():
            is_affected = process.source == name if other is None else {fetcher, process.source} == {name, other}
            if process.source and is_affected:
                process.is_answered = False

    def on_connections(self, name: str, connections: pb.Connections) -> None:
        """Record what a process reports about its connections."""
        if name in self._processes:
            self._processes[name].traits.unreachable = frozenset(self._processes.keys() & connections.unreachable)
        if connections.broken:
            self.lose(name, connections.broken)

    def reach(self, name: str, round: int) -> None:
        """Note that a process has got as far as a round."""
        if (process := self._processes.get(name)) is not None and process.round < round <= self.round:
            process.round = round
            process.waits = False
            process.is_answered = False
            process.source = ""

    def on_progress(self, name: str, progress: pb.Progress, now: float) -> bool:
        """Record a progress report, and return whether the process now waits for others."""
        self.reach(name, progress.round)
        if (process := self._processes.get(name)) is None or progress.round != process.round:
            return False
        process.waits = True
        process.spare_bytes = progress.spare_bytes
        process.is_ready = process.is_ready or self._has_caught_up(process, now)
        if (progress.round, progress.plan) != (self.round, self.plan.number) or name not in self.allocation:
            return name not in self.allocation
        if name in self._reports:
            self._reports[name].has_sum |= progress.has_sum
        elif len(progress.parts) == len(self.allocation[name]):
            self._reports[name] = progress
            if progress.vector_bytes and 0 < progress.computing_s < math.inf:
                process.traits.measure(progress.computing_s / len(progress.parts), now)
        if 0 < progress.bytes_per_s < math.inf:
            process.traits.rates.append(progress.bytes_per_s)
        return True

    def _has_caught_up(self, process: _Process, now: float) -> bool:
        """Return whether a process has reduced its lag as far as it can while the others continue."""
        distance = self.round - process.round
        if process.last_lag_sample is None:
            process.last_lag_sample = self.round, distance, now
        round, last_distance, compared_at = process.last_lag_sample
        if self.round < round + CATCH_UP_WINDOW_ROUNDS or now < compared_at + CATCH_UP_WINDOW_S:
            return distance <= 1
        process.last_lag_sample = self.round, distance, now
        return distance <= 1 or distance >= last_distance

    def decide(
        self,
        present: Sequence[str],
        leaving: Collection[str],
        running: Collection[str],
        main: str,
        is_state_wanted: bool,
        now: float,
    ) -> list[Effect]:
        """Close the round, make a plan, and answer the processes, as far as each is due.

        Args:
            present: the admitted processes that are answering, the earliest first.
            leaving: those that compute no more, but still have their sums.
            running: all processes that may return.
            is_state_wanted: new processes wait for a state. The next plan then waits until that could be offered.
        """
        for name, process in [*self._processes.items()]:
            if name in present:
                process.seen_at = now
                if self._waits_in_open_round(name):
                    process.is_ready = True
            elif name in running:
                process.is_ready = False
                process.last_lag_sample = None
            else:
                del self._processes[name]
        if any(name not in present for name in self.allocation):
            self.allocation = {}
        effects: list[Effect] = []
        messages: dict[str, pb.Round] = {}
        if (not self.allocation or self._is_complete()) and not self._must_wait(present, now):
            if self.allocation:
                effects.append(self._close(present, now))
                if is_state_wanted:
                    self.allocation = {}
            if self.allocation or any(self._waits_in_open_round(name) for name in present):
                ready = [name for name in present if self._processes[name].is_ready or name == main]
                messages = self._open(ready, now)
                effects.append(Open(self.allocation))
        for name in present:
            process = self._processes[name]
            is_source_lost = process.source != "" and process.source not in present and process.source not in leaving
            if process.waits and process.round < self.round and (is_source_lost or not process.is_answered):
                if (result := self._result_for(name, [*present, *leaving])) is None:
                    effects.append(GiveUp(name))
                else:
                    messages.setdefault(name, pb.Round()).result.CopyFrom(result)
        for message in messages.values():
            message.number = self.round
            message.keep_from = next(iter(self._closed_rounds), self.round)
        return [*effects, *(Send(name, message) for name, message in messages.items())]

    def _waits_in_open_round(self, name: str) -> bool:
        process = self._processes[name]
        return process.waits and process.round == self.round

    def _is_complete(self) -> bool:
        if len(self._reports) < len(self.allocation):
            return False
        # Also close the round if the vector lengths differ, since no sum will ever arrive. The processes diagnose the
        # mismatch from the attachments.
        reports = self._reports.values()
        return all(report.has_sum for report in reports) or len({report.vector_bytes for report in reports}) > 1

    def _must_wait(self, present: Sequence[str], now: float) -> bool:
        """Return whether the others wait for processes that load a state or catch up."""
        awaited_rounds = [self._processes[name].round for name in present if not self._processes[name].is_ready]
        if self.awaited is not None:
            awaited_rounds.append(self.awaited)
        if not awaited_rounds:
            self._waits_until = -math.inf
        return any(
            now < self._waits_until or (round in self._closed_rounds and not self._fits_in_memory(round))
            for round in awaited_rounds
        )

    def _fits_in_memory(self, round: int) -> bool:
        """Return whether there is memory to keep all rounds from a closed one on."""
        sums, results = (
            now - then
            for now, then in zip(self._cumulative_bytes, self._closed_rounds[round].bytes_before, strict=True)
        )
        return (
            sums <= min(process.spare_bytes for process in self._processes.values()) and results <= _MAX_RESULTS_BYTES
        )

    def _close(self, present: Sequence[str], now: float) -> Close:
        by_shard = {}
        for name, shards in self.allocation.items():
            for shard, part in zip(shards, self._reports[name].parts, strict=True):
                by_shard[shard] = name, part
        parts = [by_shard[shard] for shard in range(self._shards)]
        lengths = {report.vector_bytes for report in self._reports.values()}
        attachments = [part.attachment for _, part in parts]
        result = pb.RoundResult(round=self.round, plan=self.plan.number, attachments=attachments)
        result.vector_bytes = max(lengths) if len(lengths) == 1 else 0
        self._closed_rounds[self.round] = _ClosedRound(result, self.plan, self._cumulative_bytes)
        self._cumulative_bytes = (
            self._cumulative_bytes[0] + result.vector_bytes,
            self._cumulative_bytes[1] + result.ByteSize() + _RESULT_OVERHEAD_BYTES,
        )
        needed = [self.round if self.awaited is None else self.awaited] + [
            process.round
            for name, process in self._processes.items()
            if process.round in self._closed_rounds
            and (name in present or (now < process.seen_at + SUM_RETENTION_S and self._fits_in_memory(process.round)))
        ]
        for round in range(next(iter(self._closed_rounds)), min(needed)):
            del self._closed_rounds[round]
        self.round += 1
        return Close(result.round, parts)

    def _open(self, names: Sequence[str], now: float) -> dict[str, pb.Round]:
        self._reports = {}
        is_new = self.allocation.keys() != {*names}
        if is_new or now >= self._planned_at + PLAN_INTERVAL_S:
            traits = {name: self._processes[name].traits for name in names}
            self._planned_at = now
            plan, self.without_chunks = make_plan(traits, self._shards, self.plan)
            if is_new or plan.machines != self.plan.machines:
                is_new = True
                plan.number = self.plan.number + 1
                self.plan = plan
                self.allocation = shards_by_process(plan)
        return {name: pb.Round(follows=self.plan.number, plan=self.plan if is_new else None) for name in names}

    def _result_for(self, name: str, answering: Collection[str]) -> pb.RoundResult | None:
        """Return the result of the round in which a process waits; None if its sum is lost."""
        process = self._processes[name]
        if process.round not in self._closed_rounds:
            return None
        result, plan, _ = self._closed_rounds[process.round]
        process.is_answered = True
        process.source = ""
        if result.vector_bytes and not any(
            member.name == name for machine in plan.machines for member in machine.processes
        ):
            owners_first = sorted(plan.machines, key=lambda machine: not machine.owns)
            reducers = [machine.processes[0].name for machine in owners_first]
            reducers = [reducer for reducer in reducers if reducer in answering and reducer in self._processes]
            if not reducers:
                return None
            process.source = max(
                reducers, key=lambda reducer: self._processes[reducer].traits.machine == process.traits.machine
            )
        result.source = process.source
        return result
