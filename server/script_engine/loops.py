"""Admission: when a process may take part in a loop of a script, and from which state."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from paramserver.server.script_engine.processes import Processes
from paramserver.server.script_engine.rounds import RoundScheduler
from paramserver.server.script_engine.saved_state import RunIdentity, SavedState, StateChoice
from paramserver.wire.job.identity import SHARDS_KEY, differences

#: How long the processes wait for each other at the start of a loop, and for the main process after a restart.
ADMISSION_WAIT_S = 5.0


class Request(NamedTuple):
    """A process wants to take part in a loop; see `Loop` in the protocol."""

    run: RunIdentity
    #: 0 if the server chooses.
    shards: int
    #: None if the process has no state yet.
    round: int | None = None
    is_longer: bool = False

    @property
    def required_shards(self) -> int:
        """The number of shards that the user has set, or with which the process has trained; otherwise 0."""
        return self.shards if SHARDS_KEY in self.run.origin or self.round is not None else 0


class Admit(NamedTuple):
    """Answer a process. It gets work unless the loop is finished; see `Admission` in the protocol."""

    process: str
    #: -1: the process has to start again.
    round: int
    #: The state to load; None if the process keeps its own.
    state: SavedState | None = None
    is_finished: bool = False
    takes_over: bool = False
    notice: str = ""


class RefuseProcess(NamedTuple):
    """Tell a process why it cannot take part."""

    process: str
    reason: str


class BeginLoop(NamedTuple):
    """Continue at a round of the loop of this process. The processes that took part have to join again."""

    process: str
    round: int
    dropped: tuple[str, ...]


Effect = Admit | RefuseProcess | BeginLoop


class Offer(NamedTuple):
    """A process offers its state; see `SaveStateRequest` in the protocol."""

    process: str
    loop: int
    round: int
    is_last: bool
    digest: str


class OfferAnswer(NamedTuple):
    """The server's answer to a process that offers its state; see `SaveStateResponse` in the protocol."""

    send: bool = False
    is_main: bool = False
    is_behind: bool = False
    #: The state of the main process, with which the offering process compares its state.
    state: SavedState | None = None


@dataclass(slots=True)
class LoopRecord:
    """A loop that this start of the job has trained in."""

    run: RunIdentity
    shards: int
    saved: SavedState | None
    #: The open round; -1 before the first process is admitted.
    round: int = -1
    is_finished: bool = False
    #: The processes that get work, the earliest first.
    admitted: list[str] = field(default_factory=list)
    #: The processes that have reached the end of the loop, and wait there for the main process.
    leaving: list[str] = field(default_factory=list)
    #: The state that is arriving, while training continues.
    upload: Offer | None = None
    #: The saved states and the notice for the first process that is admitted.
    choice: StateChoice = field(default_factory=lambda: StateChoice([]))

    @property
    def is_shared(self) -> bool:
        """Whether a state was saved in this start of the job. The main process has yet to check an earlier one."""
        return self.saved is not None and self.saved.run.shares_attempt(self.run)


class Loops:
    """Admits the processes of a script to its loops, one for each call of `join`.

    A process can only take part in a round if it has the state of that round:

    - The main process opens a loop, from its saved state if there is one. A new loop gets one shard for each process.
    - A new process waits until the main process has saved a state from which it can catch up; see `RoundScheduler`.
    - A process that has a state says in which round it is. If it is ahead, because the server was restarted, the loop
      moves forward to its round. If no such process is left, the loop moves back to its saved state.
    - A loop is finished when the main process has saved its last state. Every process then continues with that state.

    Call `decide` after every other method that changes something.

    Invariants:
        - At most one loop is open, and it has at most one process for each shard.
        - The code after a loop is run by a main process before the next loop opens. A process that has skipped it
          cannot become the main one.

    Args:
        find: returns the states of a run that can be loaded; None if that is not known yet. `decide` then asks again.
        is_alive: returns whether an admitted process is answering.
        last_plan: at least the number of every earlier plan of the job.
    """

    def __init__(
        self,
        processes: Processes,
        find: Callable[[RunIdentity], StateChoice | None],
        is_alive: Callable[[str], bool],
        last_plan: int,
    ) -> None:
        self.processes = processes
        self._find_states = find
        self._is_alive = is_alive
        self.waiting: dict[str, Request] = {}
        self._requested_at: dict[str, float] = {}
        #: The `required_shards` of each process's latest request.
        self._required_shards: dict[str, int] = {}
        #: All loops, by number.
        self.all: dict[int, LoopRecord] = {}
        self.open: LoopRecord | None = None
        #: Schedules the rounds of the open loop.
        self.rounds = RoundScheduler(1, 0, last_plan)
        #: What `find` has returned for the waiting processes.
        self._choices: dict[str, StateChoice] = {}
        #: The number of processes that the launcher has planned.
        self.expected = 0
        #: The time between two reports of a worker.
        self.pause_s = 0.0

    def request(self, name: str, request: Request) -> None:
        """Let a process wait for its admission."""
        self.left(name)
        for loop in self.all.values():
            loop.leaving = [other for other in loop.leaving if other != name]
        self.waiting[name] = request
        self._requested_at[name] = self.processes.clock
        self._required_shards[name] = request.required_shards

    def left(self, name: str) -> None:
        """Forget a process whose stream has ended."""
        self.waiting.pop(name, None)
        self._choices.pop(name, None)
        self.rounds.lose(name)
        if self.open is not None and name in self.open.admitted:
            self.open.admitted.remove(name)

    @property
    def present(self) -> list[str]:
        """The admitted processes that are answering."""
        return [] if self.open is None else [*filter(self._is_alive, self.open.admitted)]

    @property
    def needs_state(self) -> bool:
        """Whether a process waits for a state of the open loop, and there is room for it."""
        loop = self.open
        is_wanted = loop is not None and any(request.run.loop == loop.run.loop for request in self.waiting.values())
        return is_wanted and loop is not None and len(self.present) < loop.shards

    @property
    def upload(self) -> Offer | None:
        """The state that the main process is sending."""
        upload = None if self.open is None else self.open.upload
        return upload if upload is not None and upload.process == self.processes.main else None

    def close_round(self) -> None:
        """Open the next round. A main process that has missed this one is replaced."""
        assert self.open is not None
        self.open.round += 1
        # The loop continues, so the processes that wait at its end have left it too early.
        self.open.leaving.clear()
        if self.processes.main not in self.present:
            self.processes.replace_main("has missed a step")
            self._elect_main()

    def offer(self, offer: Offer) -> OfferAnswer | None:
        """Answer a process that offers the state of a round; None if it has to wait and ask again.

        Only the main process sends states. At the end of a loop, the others wait for it, so that one can take over.
        """
        name, number, round, is_last, digest = offer
        loop = self.all.get(number)
        if loop is None or name in self.processes.restart:
            return OfferAnswer(is_behind=True)
        if self._required_shards.get(name, 0) not in (0, loop.shards):
            # The loop began again with other shards. The admission says so too, but the process may not have read it.
            return OfferAnswer(is_behind=True)
        if loop.saved is not None and loop.saved.round == round and loop.saved.is_last == is_last and loop.is_shared:
            is_main = self.processes.tell(name) if is_last else False
            return OfferAnswer(is_main=is_main, state=loop.saved)
        if loop is not self.open or round != loop.round or name not in (*loop.admitted, *loop.leaving):
            return OfferAnswer(is_behind=is_last)
        self.rounds.reach(name, round)
        if name == self.processes.main:
            # Hold back the final save until the worker has confirmed the main role, which a restarted server needs to
            # know, and until lagging processes have fetched the sums that the main process discards when it leaves.
            if is_last and (not self.processes.is_confirmed or any(map(self.rounds.is_behind, self.present))):
                return None
            loop.upload = offer
            is_main = self.processes.tell(name) if is_last else False
            return OfferAnswer(send=True, is_main=is_main)
        if is_last and name in loop.admitted:
            loop.admitted.remove(name)
            loop.leaving.append(name)
        if not is_last and self.upload is not None and (self.upload.round, self.upload.digest) == (round, digest):
            return OfferAnswer()
        return None if is_last or self.processes.main in self.present else OfferAnswer()

    def forget(self, state: SavedState) -> None:
        """Stop using a state that cannot be read. The loop is then opened again, from an earlier one."""
        if (loop := self.all.get(state.run.loop)) is not None and loop.saved is state:
            loop.saved = None
            if loop.is_finished:
                del self.all[state.run.loop]

    def save(self, state: SavedState) -> list[Effect]:
        """Record a state of the open loop from the main process."""
        loop = self.open
        assert loop is not None
        loop.saved = state
        loop.upload = None
        if not state.is_last:
            return []
        others = [name for name in loop.admitted if name != self.processes.main]
        self.processes.passed.update(others, set(loop.leaving) - {self.processes.main})
        loop.is_finished = True
        loop.round = state.round
        loop.admitted = []
        self.open = None
        # The answer names no state, because a process may still have to load the state with which it was admitted.
        return [Admit(name, state.round, is_finished=True) for name in others]

    def decide(self) -> list[Effect]:
        """Choose a main process if there is none, and answer the processes that need not wait any longer."""
        self._elect_main()
        main = self.processes.main
        if not main:
            return []
        effects: list[Effect] = []
        running = {*self.processes.running()}
        # Answer the most advanced process first, because its round determines where the loop continues.
        order = sorted(self.waiting.items(), key=lambda each: (-(each[1].round or 0), each[0] != main))
        for name, request in order:
            if name in running and (answer := self._answer(name, request, effects)) is not None:
                del self.waiting[name]
                self._choices.pop(name, None)
                effects.append(answer)
                if isinstance(answer, Admit):
                    self.processes.joined.add(name)
                    if answer.is_finished and name != main:
                        self.processes.passed.add(name)
                    else:
                        self.processes.passed.discard(name)
        return effects

    def _elect_main(self) -> None:
        processes = self.processes
        last = max(self.all, default=0)
        # Rule out new processes that ask for a later loop: they have skipped code that no main process has finished.
        processes.passed.update(
            name for name, request in self.waiting.items() if request.run.loop > last and request.round is None
        )
        if not processes.may_name_main:
            return
        running = [*processes.running()]
        asking = {name: self.waiting[name] for name in running if name in self.waiting}
        new = [name for name, request in asking.items() if request.round is None and request.run.loop <= last]
        if new and new[0] != processes.shown and processes.shown in running and not processes.joined:
            new = [name for name in new if processes.clock >= self._requested_at[name] + ADMISSION_WAIT_S]
        ahead = sorted(
            (name for name in asking if asking[name].round is not None), key=lambda name: -(asking[name].round or 0)
        )
        leaving = [] if self.open is None else self.open.leaving
        for name in (*sorted([*self.present, *leaving], key=self.rounds.is_behind), *ahead, *new):
            if name in running:
                processes.name_main(name)
                processes.passed.discard(name)
                return

    def _answer(self, name: str, request: Request, effects: list[Effect]) -> Admit | RefuseProcess | None:
        """Return the answer to a process; None if it has to wait."""
        is_main = name == self.processes.main
        number = request.run.loop
        loop = self.all.get(number)
        if is_main and request.round is None and loop is not None and not loop.is_shared and not self.present:
            # Discard the loop and open it again. The main process has restarted, perhaps because the state saved by an
            # earlier attempt does not match its data.
            del self.all[number]
            if self.open is loop:
                self.open = None
            loop = None
        if loop is None:
            return self._open(name, request, effects)
        if differing := differences(loop.run.identity, request.run.identity):
            return RefuseProcess(name, f"this process differs from the running job: {'; '.join(differing)}")
        if request.required_shards not in (0, loop.shards):
            # A process that has a state was absent while a server that lost its disk began the loop again.
            reason = f"this process has {request.shards} shards, but the running job has {loop.shards}"
            return RefuseProcess(name, reason) if request.round is None else Admit(name, -1, is_finished=True)
        if loop.is_finished:
            return self._admit_to_finished(name, StateChoice([loop.saved] if loop.saved else []))
        if loop is not self.open:
            return self._reopen(name, request, loop, effects)
        return self._admit(name, request, loop, effects)

    def _open(self, name: str, request: Request, effects: list[Effect]) -> Admit | RefuseProcess | None:
        """Answer the first process that asks for a loop."""
        run = request.run
        is_main = name == self.processes.main
        if (choice := self._choices.get(name) or self._find_states(run)) is None:
            return None
        self._choices[name] = choice
        saved = next(iter(choice.states), None)
        is_earlier = saved is not None and not saved.run.shares_attempt(run)
        if saved is not None and not is_earlier and request.round is not None and request.shards != saved.shards:
            return Admit(name, -1, is_finished=True)
        if request.round is not None and (saved is None or is_earlier):
            choice = StateChoice([])
            saved = None
        if saved is not None and saved.is_last and not (is_earlier and request.is_longer):
            if not is_earlier:
                self.all[run.loop] = LoopRecord(saved.run, saved.shards, saved, saved.round, is_finished=True)
            return self._admit_to_finished(name, choice)
        if not is_main and request.round is None:
            return None
        if run.continue_from and saved is None and request.round is None and not run.loop:
            return RefuseProcess(
                name, f"--continue-from {run.continue_from}: the server has no saved state of such a run"
            )
        planned = self.processes.planned
        may_wait = self.processes.clock < self._requested_at[name] + ADMISSION_WAIT_S
        shards = request.required_shards
        if not shards:
            shards = saved.shards if saved else request.shards
        if not shards:
            if may_wait and (not all(planned) or self.processes.clock < 2 * self.pause_s):
                return None
            shards = max(sum(planned), self.expected, 1)
        if request.round is None and may_wait and len(self.waiting) < min(shards, sum(planned)):
            # Wait for the other planned processes: a late joiner skips steps, so its plain variables would differ.
            return None
        return self._reopen(name, request, LoopRecord(run, shards, saved, choice=choice), effects)

    def _reopen(self, name: str, request: Request, loop: LoopRecord, effects: list[Effect]) -> Admit | None:
        """Make a loop the open one, unless processes are training in another."""
        if self.present or (name != self.processes.main and (self.open is not None or request.round is None)):
            return None if request.round is None else Admit(name, -1, is_finished=True)
        # Carry over the unresponsive processes, so that the first admission closes their streams.
        loop.admitted = [] if self.open is None else self.open.admitted
        self.open = self.all[request.run.loop] = loop
        loop.round = -1
        return self._admit(name, request, loop, effects)

    def _admit_to_finished(self, name: str, choice: StateChoice) -> Admit | None:
        if name == self.processes.main and not self.processes.is_confirmed:
            # Wait until the worker confirms the main role. Otherwise a restarted server would not know that this
            # process runs the code after the loop.
            return None
        saved = choice.states[0]
        return Admit(name, saved.round, saved, True, choice.takes_over, choice.notice)

    def _admit(self, name: str, request: Request, loop: LoopRecord, effects: list[Effect]) -> Admit | None:
        main = self.processes.main
        saved_round = 0 if loop.saved is None else loop.saved.round
        if request.round is not None:
            if (
                name != main
                and main not in loop.admitted
                and self.processes.clock < self._requested_at[name] + ADMISSION_WAIT_S
            ):
                # Wait for the main process, which would lose its role if this process finished the round alone.
                return None
            if (furthest := max(request.round, saved_round)) > loop.round:
                self._begin(name, loop, furthest, effects)
            answer = Admit(name, loop.round)
        elif name == main and not self.present:
            self._begin(name, loop, saved_round, effects)
            answer = Admit(name, saved_round, loop.saved, False, loop.choice.takes_over, loop.choice.notice)
        elif loop.is_shared and self.rounds.admits(saved_round) and (name == main or main in loop.admitted):
            answer = Admit(name, saved_round, loop.saved)
        else:
            return None
        if len(self.present) >= loop.shards and name != main:
            # All shards are in use, so the process waits as a spare. If it has a state, it must restart first.
            return None if request.round is None else Admit(name, -1, is_finished=True)
        if len(loop.admitted) >= loop.shards:
            # Every process needs a shard, so remove a silent process, or else the one that was admitted last.
            extra = min(reversed(loop.admitted), key=self._is_alive)
            loop.admitted.remove(extra)
            effects.append(Admit(extra, -1, is_finished=True))
            if extra == main:
                self.processes.replace_main("did not answer")
        loop.admitted.append(name)
        return answer

    def _begin(self, name: str, loop: LoopRecord, round: int, effects: list[Effect]) -> None:
        effects.append(BeginLoop(name, round, tuple(loop.admitted)))
        loop.round = round
        loop.admitted = []
        loop.leaving = []
        loop.upload = None
        self.rounds = RoundScheduler(loop.shards, round, self.rounds.plan.number)
