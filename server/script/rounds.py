"""The rounds of a script's loop: when one closes, when it is repeated, and how a process catches up."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from paramserver.server.engine.placement.balance import PLAN_EVERY_S
from paramserver.server.script.planning import Traits, deal_of, make_plan
from paramserver.v1 import paramserver_pb2 as pb

#: How long the others wait for new processes to load the state: before the first round, and later.
START_S, JOIN_S = 60.0, 2.0

#: Sums are kept for this long for a process that is silent.
ABSENT_S = 60.0

#: A process that catches up must come closer within this many rounds and seconds. Otherwise the others wait for it.
GAIN_ROUNDS, GAIN_S = 4, 1.0

#: The server's memory for the results of closed rounds, and what one needs besides its attachments.
_RESULTS_BYTES, _RESULT_BYTES = 256 << 20, 2048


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

    deal: dict[str, list[int]]


Effect = Send | GiveUp | Close | Open


@dataclass(slots=True)
class _Process:
    traits: Traits
    #: The round of its last report. It no longer needs the sums before that one.
    round: int
    seen_at: float
    #: See `Progress.spare_bytes`.
    spare_bytes: float = math.inf
    #: It has nothing to compute in its round.
    waits: bool = False
    #: It was sent the result of its round.
    is_answered: bool = False
    #: The process from which it fetches that sum; empty if it needs none.
    source: str = ""
    #: It is in the next plan.
    is_ready: bool = False
    #: While it catches up: the open round, its distance from that, and the time, when they were last compared.
    compared: tuple[int, int, float] | None = None


class _Closed(NamedTuple):
    result: pb.RoundResult
    plan: pb.Plan
    #: The bytes of all earlier sums, and of all earlier results.
    before: tuple[int, int]


class RoundScheduler:
    """Takes the admitted processes through the rounds. Call `decide` after every other method that changes something.

    - A round closes when every process of the plan has the sum. No process uses a sum before that.
    - If a process of the plan is lost, or a connection between two of them, the round is repeated with a new plan.
    - A process that has missed rounds gets their results one by one, and fetches the sums from a reducer. The others
      continue meanwhile, as long as their memory for sums lasts.

    Args:
        round: the open round.
        last_plan: at least the number of every earlier plan of the job.
    """

    def __init__(self, shards: int, round: int, last_plan: int) -> None:
        self._shards, self.round, self.plan = shards, round, pb.Plan(number=last_plan)
        self._processes: dict[str, _Process] = {}
        #: The shards of each process in the open round; empty if the round needs a new plan.
        self.deal: dict[str, list[int]] = {}
        self._reports: dict[str, pb.Progress] = {}
        #: Why reducers of the plan own no chunks.
        self.without_chunks: dict[str, str] = {}
        #: The rounds that a process may still need, the oldest first.
        self._closed: dict[int, _Closed] = {}
        self._bytes = 0, 0
        #: The round of a state that is being saved for new processes.
        self.awaited: int | None = None
        self._waits_until = self._planned_at = -math.inf

    def admits(self, round: int) -> bool:
        """Return whether a new process may begin with the state of this round."""
        return round in (self.round, self.awaited)

    def is_behind(self, name: str) -> bool:
        """Return whether a process may still need a sum from another one."""
        process = self._processes.get(name)
        return process is not None and process.round + (process.is_answered and not process.source) < self.round

    def await_processes(self, now: float) -> None:
        """Keep the sums from now on for new processes, until `awaited` is reset, and wait a moment for them."""
        self.awaited, self._waits_until = self.round, now + (JOIN_S if self._closed else START_S)

    def join(self, name: str, traits: Traits, round: int, now: float) -> None:
        """Add a process that has the state of a round, or is about to load it."""
        self.lose(name)
        self._processes[name] = _Process(traits, round, now)

    def lose(self, name: str, other: str | None = None) -> None:
        """Note that messages of a process may have been lost: all of them, or those to and from another one."""
        if name in self.deal and (other is None or other in self.deal):
            self.deal = {}
        for key, each in self._processes.items():
            if each.source and (each.source == name if other is None else {key, each.source} == {name, other}):
                each.is_answered = False

    def on_connections(self, name: str, connections: pb.Connections) -> None:
        """Take what a process says about its connections."""
        if name in self._processes:
            self._processes[name].traits.unreachable = frozenset(self._processes.keys() & connections.unreachable)
        if connections.broken:
            self.lose(name, connections.broken)

    def reach(self, name: str, round: int) -> None:
        """Note that a process has got as far as a round."""
        if (process := self._processes.get(name)) is not None and process.round < round <= self.round:
            process.round, process.waits, process.is_answered, process.source = round, False, False, ""

    def on_progress(self, name: str, progress: pb.Progress, now: float) -> bool:
        """Take a report, and return whether the process now waits for others."""
        self.reach(name, progress.round)
        if (process := self._processes.get(name)) is None or progress.round != process.round:
            return False
        process.waits, process.spare_bytes = True, progress.spare_bytes
        process.is_ready = process.is_ready or self._has_caught_up(process, now)
        if (progress.round, progress.plan) != (self.round, self.plan.number) or name not in self.deal:
            return name not in self.deal
        if name in self._reports:
            self._reports[name].has_sum |= progress.has_sum
        elif len(progress.parts) == len(self.deal[name]):
            self._reports[name] = progress
            if progress.vector_bytes and 0 < progress.computing_s < math.inf:
                process.traits.measure(progress.computing_s / len(progress.parts), now)
        if 0 < progress.bytes_per_s < math.inf:
            process.traits.rates.append(progress.bytes_per_s)
        return True

    def _has_caught_up(self, process: _Process, now: float) -> bool:
        """Return whether a process is as close as it can get while the others continue."""
        distance = self.round - process.round
        round, before, since = process.compared = process.compared or (self.round, distance, now)
        if self.round < round + GAIN_ROUNDS or now < since + GAIN_S:
            return distance <= 1
        process.compared = self.round, distance, now
        return distance <= 1 or distance >= before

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
        for name, each in [*self._processes.items()]:
            if name in present:
                each.seen_at, each.is_ready = now, each.is_ready or (each.waits and each.round == self.round)
            elif name in running:
                each.is_ready, each.compared = False, None
            else:
                del self._processes[name]
        if any(name not in present for name in self.deal):
            self.deal = {}
        effects: list[Effect] = []
        messages: dict[str, pb.Round] = {}
        if (not self.deal or self._is_complete()) and not self._must_wait(present, now):
            if self.deal:
                effects.append(self._close(present, now))
                self.deal = {} if is_state_wanted else self.deal
            if self.deal or any((each := self._processes[n]).waits and each.round == self.round for n in present):
                messages = self._open([n for n in present if self._processes[n].is_ready or n == main], now)
                effects.append(Open(self.deal))
        for name in present:
            process = self._processes[name]
            is_source_lost = process.source and process.source not in present and process.source not in leaving
            if process.waits and process.round < self.round and (is_source_lost or not process.is_answered):
                if (result := self._result_for(name, [*present, *leaving])) is None:
                    effects.append(GiveUp(name))
                else:
                    messages.setdefault(name, pb.Round()).result.CopyFrom(result)
        for message in messages.values():
            message.number, message.keep_from = self.round, next(iter(self._closed), self.round)
        return [*effects, *(Send(*each) for each in messages.items())]

    def _is_complete(self) -> bool:
        if len(self._reports) < len(self.deal):
            return False
        # Different lengths never give a sum. The processes find the cause in the attachments.
        reports = self._reports.values()
        return all(each.has_sum for each in reports) or len({each.vector_bytes for each in reports}) > 1

    def _must_wait(self, present: Sequence[str], now: float) -> bool:
        """Return whether the others wait for processes that load a state or catch up."""
        coming = [self._processes[name].round for name in present if not self._processes[name].is_ready]
        coming += [] if self.awaited is None else [self.awaited]
        if not coming:
            self._waits_until = -math.inf
        return any(now < self._waits_until or (round in self._closed and not self._fits(round)) for round in coming)

    def _fits(self, round: int) -> bool:
        """Return whether there is memory to keep all rounds from a closed one on."""
        sums, results = (now - then for now, then in zip(self._bytes, self._closed[round].before, strict=True))
        return sums <= min(each.spare_bytes for each in self._processes.values()) and results <= _RESULTS_BYTES

    def _close(self, present: Sequence[str], now: float) -> Close:
        held = {
            s: (n, part) for n, own in self.deal.items() for s, part in zip(own, self._reports[n].parts, strict=True)
        }
        parts, lengths = [held[s] for s in range(self._shards)], {each.vector_bytes for each in self._reports.values()}
        result = pb.RoundResult(round=self.round, plan=self.plan.number, attachments=[p.attachment for _, p in parts])
        result.vector_bytes = max(lengths) if len(lengths) == 1 else 0
        self._closed[self.round] = _Closed(result, self.plan, self._bytes)
        self._bytes = self._bytes[0] + result.vector_bytes, self._bytes[1] + result.ByteSize() + _RESULT_BYTES
        needed = [self.round if self.awaited is None else self.awaited] + [
            each.round
            for name, each in self._processes.items()
            if each.round in self._closed
            and (name in present or (now < each.seen_at + ABSENT_S and self._fits(each.round)))
        ]
        for round in range(next(iter(self._closed)), min(needed)):
            del self._closed[round]
        self.round += 1
        return Close(result.round, parts)

    def _open(self, names: Sequence[str], now: float) -> dict[str, pb.Round]:
        self._reports, is_new = {}, self.deal.keys() != {*names}
        if is_new or now >= self._planned_at + PLAN_EVERY_S:
            traits, self._planned_at = {name: self._processes[name].traits for name in names}, now
            plan, self.without_chunks = make_plan(traits, self._shards, self.plan)
            if is_new := is_new or plan.machines != self.plan.machines:
                plan.number = self.plan.number + 1
                self.plan, self.deal = plan, deal_of(plan)
        return {name: pb.Round(follows=self.plan.number, plan=self.plan if is_new else None) for name in names}

    def _result_for(self, name: str, answering: Collection[str]) -> pb.RoundResult | None:
        """Return the result of the round in which a process waits; None if its sum is lost."""
        process = self._processes[name]
        if process.round not in self._closed:
            return None
        result, plan, _ = self._closed[process.round]
        process.is_answered, process.source = True, ""
        if result.vector_bytes and not any(p.name == name for each in plan.machines for p in each.processes):
            reducers = [each.processes[0].name for each in sorted(plan.machines, key=lambda each: not each.owns)]
            if not (reducers := [each for each in reducers if each in answering and each in self._processes]):
                return None
            process.source = max(
                reducers, key=lambda each: self._processes[each].traits.machine == process.traits.machine
            )
        result.source = process.source
        return result
