"""A script under faults, in virtual time: the real `ScriptController` and reducers, with models of workers and loops.

The models follow `worker.supervision` and `torch.loop.replica`. A state is a chain of hashes over the sums of the
rounds, and each gradient depends on it, so one missed or repeated sum shows. Some rounds have only attachments.
Chunks arrive in any order, and their bytes are read only then, so memory that is used again too early shows too.
`ScriptWorld(seed).run()` repeats a run.
"""

from __future__ import annotations

import math
import random
import zlib
from collections import deque
from collections.abc import Generator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import cache, partial
from typing import Any, NamedTuple, TypeVar, cast

import numpy as np

from paramserver.client.script import job_of
from paramserver.server.engine import events as ev
from paramserver.server.partition.worker_session import Session
from paramserver.server.script_controller.controller import ScriptController
from paramserver.server.script_engine.loops import Admit
from paramserver.server.script_engine.saved_state import RunIdentity, SavedState, StateChoice, choose
from paramserver.server.storage.job_records import JobRecord
from paramserver.snapshots.snapshot import Snapshot
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotReady
from paramserver.wire.tensors.layout import Array
from paramserver.wire.tensors.sum_tree import Node, sum_tree
from paramserver.wire.transport.features import FEATURES
from paramserver.wire.transport.framing import decode_server_message, whole
from paramserver.worker.all_reduce.participant import Participant, RoundAssigned, RoundClosed
from paramserver.worker.all_reduce.vectors import LocalSum, Vector

T = TypeVar("T")

#: Code of a process. It yields whenever a tick passes.
Code = Generator[None, None, T]

TICK_S = 0.5
#: The job must end within this time of the last fault. It is far less than the limit for hangs.
RECOVERY_S = 400.0
#: Both ends give up a connection that has been silent for this long.
KEEPALIVE_S = 30.0

JOB_ID, JOB = "job", job_of("train.py")
FAULTS: tuple[str, ...] = ("kill", "kill", "stall", "freeze", "cut", "lose", "join", "reset", "break")
FAULTS += ("restart worker", "restart", "wipe")
PLACES = ("start", "load", "step", "chunk", "chunk", "sum", "validation", "save", "after", "block", "exit")


class Fault(NamedTuple):
    """A fault that strikes when a process reaches a place."""

    kind: str
    place: str
    earliest_s: float = 0.0
    #: A loop and a round. If set, the fault waits for a process that has come this far and is still training.
    progress: tuple[int, int] | None = None


class FellBehind(Exception):
    """The process has to start again."""


class Floats:
    """Three chunks between machines. The order of additions changes the bits."""

    values = np.random.default_rng(0).standard_normal(17_000, np.float32)
    nbytes, unit = values.nbytes, 4

    def add(self, left: Array, right: Array, out: Array, _start: int, _node: Node) -> None:
        np.add(left.view(np.float32), right.view(np.float32), out=out.view(np.float32))


def attachment(state: int, shard: int) -> bytes:
    return b"%d" % (zlib.crc32(f"{state} {shard}".encode()) % 1000)


def gradient(state: int, shard: int) -> Array:
    return Floats.values * np.float32(int(attachment(state, shard)))


def has_vectors(state: int) -> bool:
    return state % 4 != 3


def updated(state: int, attachments: Sequence[bytes], total: Array | None) -> int:
    return zlib.crc32(b"" if total is None else total.data, zlib.crc32(b" ".join(attachments), state))


@cache
def undisturbed(loop: int, shards: int, round: int) -> int:
    """Return the state of a loop after some rounds."""
    if not round:
        return loop
    state, tree = undisturbed(loop, shards, round - 1), sum_tree(shards)

    def total(node: Node) -> Array:
        return gradient(state, node[0]) if node[1] == 1 else np.add(*map(total, tree.halves[node]))

    attachments = [attachment(state, shard) for shard in range(shards)]
    return updated(state, attachments, total(tree.root) if has_vectors(state) else None)


class States:
    """Stands in for `LoopStates`. The digest of a state is the state itself."""

    def __init__(self) -> None:
        self.saved: list[SavedState] = []

    def find(self, run: RunIdentity) -> StateChoice:
        return choose(run, self.saved[::-1])

    def add(self, state: SavedState, _chunks: Sequence[bytes], _notify: object) -> Future[str]:
        self.saved.append(state)
        written = Future[str]()
        written.set_result("")
        return written


class CheckedController(ScriptController):
    def _admit(self, session: Session, admit: Admit) -> None:
        assert admit.state is None or admit.state.round == admit.round, f"{session.name} is admitted with an old state"
        super()._admit(session, admit)


class Unsent(NamedTuple):
    """A message to another process that has not left yet."""

    receiver: str
    message: pb.Peer
    data: Array | None
    whole: Vector | None


class Process:
    """One start of the script."""

    def __init__(self, world: ScriptWorld, machine: Machine) -> None:
        self.world, self.machine, self.name = world, machine, world.new_name(f"{machine.name}/")
        self.exit_status: int | None = None
        self.number = self.state = 0
        self.shards = world.shards
        self.round: int | None = None
        self.is_main = self.is_after_loop = self.is_in_loop = self.is_stepping = False
        self.stream: Session | None = None
        self.events: deque[pb.Admission | RoundAssigned | RoundClosed] = deque()
        self.assigned: RoundAssigned | None = None
        self.participant, self.unsent = Participant(self.name, self), list[Unsent]()
        self.is_admitted, self.stalled_until = False, 0.0
        self.upload: Code[None] | None = None
        self.code = self.script()

    def tick(self) -> None:
        if self.world.now < self.stalled_until:
            return
        if self.machine.is_connected and self.is_in_loop:
            self.receive()
        self.deliver()
        if self.upload is not None:
            next(self.upload, None)
        if self.exit_status is not None:
            return
        try:
            next(self.code)
        except StopIteration:
            self.end(0)
        except FellBehind as error:
            self.world.note(f"{self.name} has fallen behind: {error}")
            self.end(75)

    def end(self, status: int) -> None:
        if self.exit_status is None:
            self.exit_status, self.is_after_loop = status, False
            self.world.note(f"{self.name} ends with {status}")
            self.participant.close()
            self.hang_up()

    def hang_up(self) -> None:
        if self.stream is not None:
            self.machine.closed.append(self.stream)
            self.machine.flush()
        self.stream, self.is_admitted = None, False

    def receive(self) -> None:
        """Do what the thread of the session does."""
        if self.stream is None:
            loop = pb.Loop(job_id=JOB_ID, number=self.number, round=self.participant.round, shards=self.shards)
            loop.codec, loop.save_every_s = JOB.wire.push, self.world.save_every_s
            loop.machine = self.machine.name
            self.stream = self.world.connect(pb.Join(worker=self.name, features=FEATURES, loop=loop))
        stream = self.stream
        self.send(pb.TrainRequest(heartbeat=pb.Heartbeat()))
        while stream.has_answers:
            for data in stream._outbox.popleft():
                message, _ = decode_server_message(whole(data))
                assert not message.HasField("ended") or self.world.has_ended, message.ended.reason
                if message.HasField("job"):
                    self.events.append(message.job.admission)
                    self.is_admitted = True
                    self.participant.on_admission(message.job.admission.round)
                elif message.HasField("round"):
                    self.participant.on_round(message.round)
        if stream.closed:
            self.hang_up()

    def send(self, message: pb.TrainRequest) -> None:
        if self.stream is not None and self.is_admitted:
            self.machine.unsent.append((self.stream, message))
            self.machine.flush()

    def to_loop(self, event: RoundAssigned | RoundClosed) -> None:
        if isinstance(event, RoundClosed) and event.message.result.vector_bytes and not event.message.result.source:
            assert event.total is not None, f"a round has closed before {self.name} had its sum"
        self.events.append(event)

    def to_server(self, progress: pb.Progress) -> None:
        progress.bytes_per_s, progress.spare_bytes = self.machine.bytes_per_s, self.world.spare_sums * Floats.nbytes
        self.send(pb.TrainRequest(progress=progress))

    def to_peer(self, name: str, message: pb.Peer, data: Array | None = None, whole: Vector | None = None) -> None:
        self.unsent.append(Unsent(name, message, data, whole))

    def deliver(self) -> None:
        """Let some of the messages to other processes arrive."""
        world, unsent = self.world, [*self.unsent]
        world.random.shuffle(unsent)
        for each in unsent:
            world.reach("chunk", self)
            receiver = world.process(each.receiver)
            if self.exit_status is not None or not any(other is each for other in self.unsent):
                continue
            if receiver is not None and not (self.reaches(receiver) and world.random.random() < 0.9):
                continue
            self.unsent = [other for other in self.unsent if other is not each]
            if receiver is None or not receiver.is_in_loop:
                continue
            if each.data is None:
                world.fetched += 1
                receiver.participant.on_fetch(self.name, each.message)
            elif receiver.machine is self.machine and world.shares_memory and each.whole and each.whole.memory:
                receiver.participant.on_chunk(self.name, each.message.piece, each.data, Vector(*each.whole))
            else:
                receiver.participant.on_chunk(self.name, each.message.piece, each.data.copy(), None)

    def reaches(self, other: Process) -> bool:
        ends, is_remote = (self, other), self.machine is not other.machine
        pauses = [(each.stalled_until, each.machine.frozen_until, is_remote * each.machine.cut_until) for each in ends]
        return self.world.now >= max(map(max, pauses))

    def break_connections(self) -> None:
        lost, self.unsent = self.unsent, []
        for name in sorted({each.receiver for each in lost}):
            self.send(pb.TrainRequest(connections=pb.Connections(broken=name, unreachable=[name])))

    def script(self) -> Code[None]:
        world = self.world
        yield from self.busy("start", world.start_s)
        yield from self.main_first(0)
        for self.number, steps in enumerate(world.steps):
            yield from self.loop(steps)
            self.is_in_loop, self.is_after_loop = False, self.is_main
            self.hang_up()
            world.note(f"{self.name} is after loop {self.number} at round {self.round}, main: {self.is_main}")
            assert self.round == steps or world.breaks, f"{self.name} has left its loop at round {self.round}"
            yield from self.busy("after", world.after_s if self.is_main else 1)
            if self.is_main:
                world.completed.add(self.number)
            self.is_after_loop = False
        yield from self.main_first(len(world.steps))
        yield from self.busy("exit", 1)

    def main_first(self, loop: int) -> Code[None]:
        world = self.world
        if not world.has_blocks:
            return
        while not (
            self.machine.is_connected and world.server and world.server.blocks.enter(self.name, loop, str(loop)) == b""
        ):
            yield
        assert not loop or self.is_main or loop in world.blocks, f"{self.name} runs a block before the main process"
        yield from self.busy("block", 3)
        world.blocks.add(loop)
        while not (self.machine.is_connected and world.server):
            yield
        world.server.blocks.leave(self.name, str(loop), b"")

    def busy(self, place: str, longest_s: float) -> Code[None]:
        self.world.reach(place, self)
        until = self.world.now + self.world.random.uniform(0, longest_s) - TICK_S / 2
        until = max(until, self.stalled_until)
        while self.world.now < until or self.exit_status is not None or self.machine.is_frozen:
            yield

    def loop(self, steps: int) -> Code[None]:
        self.round, self.state = None, self.number
        admission = yield from self.connect()
        self.round, self.shards = admission.round, admission.shards
        if admission.loads:
            yield from self.load(admission)
        self.check_state()
        if admission.is_finished:
            return
        first = self.round
        if admission.saves:
            with suppress(NotReady):
                yield from self.offer(is_last=False)
        self.is_stepping = True
        while self.round < steps and (self.round == first or not self.world.breaks_now(self)):
            yield from self.step()
        self.is_stepping = False
        yield from self.busy("validation", self.world.validation_s)
        while True:
            try:
                self.is_main = (yield from self.offer(is_last=True)).is_main
                return
            except NotReady:
                if (admission := (yield from self.connect())).is_finished:
                    yield from self.load(admission)
                    return
                if admission.round != self.round:
                    raise FellBehind("the others are in another round") from None

    def connect(self) -> Code[pb.Admission]:
        self.hang_up()
        self.events.clear()
        self.is_in_loop, self.assigned, self.unsent = True, None, []
        self.participant.close()
        self.participant = Participant(self.name, self)
        self.participant.round = self.round
        while not isinstance(event := (yield from self.next_event()), pb.Admission):
            pass
        if event.is_finished:
            self.is_in_loop = False
            self.hang_up()
        return event

    def next_event(self) -> Code[pb.Admission | RoundAssigned | RoundClosed]:
        while not self.events:
            yield
        event = self.events.popleft()
        if isinstance(event, pb.Admission) and event.is_behind:
            raise FellBehind("says the admission")
        self.is_main = event.message.is_main if isinstance(event, RoundClosed) else event.is_main
        return event

    def step(self) -> Code[None]:
        """Compute the shards of one round, take its sum, and offer the state if the server asks for it."""
        assert self.round is not None
        is_computed = False
        while True:
            if not self.events and (self.assigned is None or self.assigned.round != self.round):
                self.participant.ask(self.round)
            elif not self.events and self.assigned is not None and not is_computed:
                is_computed = True
                yield from self.compute(self.assigned)
            if isinstance(event := (yield from self.next_event()), RoundClosed):
                break
            if isinstance(event, RoundAssigned):
                self.assigned, is_computed = event, False
            elif event.is_finished:
                raise FellBehind("the loop has ended")
        yield from self.busy("sum", 0.3)
        result, total = event.message.result, event.total
        if result.vector_bytes and (total is None or not total.is_intact):
            raise FellBehind("its sum is gone")
        self.state, self.round = updated(self.state, result.attachments, total and total.values), self.round + 1
        self.check_state()
        if event.message.saves:
            with suppress(NotReady):
                yield from self.offer(is_last=False)

    def compute(self, assigned: RoundAssigned) -> Code[None]:
        role, post = assigned.role, partial(self.participant.post, assigned.attempt, Floats())
        local_sum = LocalSum(role.tree, role.shards, Floats(), len(role.reducers), self.participant.pool, post)
        for shard in role.shards if has_vectors(self.state) else ():
            local_sum.begin(shard)
            values = gradient(self.state, shard).view(np.uint8)
            starts = range(0, Floats.nbytes, local_sum.chunk_bytes)
            for start in self.world.random.sample(starts, len(starts)):
                yield from self.busy("step", 0.3)
                local_sum.values[start : start + local_sum.chunk_bytes] = values[start : start + local_sum.chunk_bytes]
                local_sum.mark_written([start])
            local_sum.end()
        parts = [pb.Part(attachment=attachment(self.state, shard), rows=1) for shard in role.shards]
        self.participant.finish(assigned.attempt, parts, self.machine.shard_s * len(parts))

    def offer(self, is_last: bool) -> Code[pb.SaveStateResponse]:
        """Do what `ScriptService.SaveState` and its caller do."""
        while self.upload is not None:
            yield
        offer = pb.SaveStateRequest(round=self.round, is_last=is_last, digest=self.state.to_bytes(4))
        offer.caller.process, offer.caller.loop = self.name, self.number
        began, server = self.world.now, self.world.server
        while (answer := (yield from self.call(server)).answer_offer(offer)) is None:
            if not is_last and self.world.now > began + 10:
                return pb.SaveStateResponse()
            yield
        if answer.send and is_last:
            yield from self.save(server, offer)
        elif answer.send:
            self.upload = self.save_in_background(server, offer)
        if answer.is_behind:
            raise FellBehind("says the answer to its offer")
        assert not answer.differs, f"the state of {self.name} differs from the saved one"
        return answer

    def save(self, server: ScriptController | None, offer: pb.SaveStateRequest) -> Code[None]:
        yield from self.busy("save", self.world.transfer_s)
        (yield from self.call(server)).save(offer, [], "", 0.0)

    def save_in_background(self, server: ScriptController | None, offer: pb.SaveStateRequest) -> Code[None]:
        with suppress(NotReady):
            yield from self.save(server, offer)
        self.upload = None

    def load(self, admission: pb.Admission) -> Code[None]:
        yield from self.busy("load", self.world.transfer_s)
        try:
            saved = (yield from self.call(self.world.server)).loadable(self.name, admission.round)
        except NotReady:
            raise FellBehind("the state cannot be loaded") from None
        self.state = int(saved.digest, 16)
        if not self.is_in_loop:
            self.round, self.shards = saved.round, saved.shards
        self.check_state()

    def call(self, server: ScriptController | None) -> Code[ScriptController]:
        yield from self.until_connected()
        if server is None or server is not self.world.server:
            raise NotReady("the server has gone")
        server.check_caller(self.name, "admin")
        return server

    def until_connected(self) -> Code[None]:
        while self.world.now < self.machine.cut_until:
            yield

    def check_state(self) -> None:
        assert self.round is not None
        expected = undisturbed(self.number, self.shards, self.round)
        assert self.state == expected, f"{self.name} has a wrong state in round {self.round} of loop {self.number}"


class Machine:
    """A worker and its processes."""

    def __init__(self, world: ScriptWorld) -> None:
        self.world, self.name, self.size = world, world.new_name("w"), world.random.choice((1, 1, 2, 3))
        self.shard_s, self.bytes_per_s = world.random.choice((0.1, 0.1, 0.4)), world.random.choice((1e6, 1e6, 1e5))
        self.unsent = deque[tuple[Session, pb.TrainRequest]]()
        self.frozen_until = self.cut_until = 0.0
        self.processes: list[Process] = []
        #: Streams that this end has closed, of which the server has yet to hear.
        self.closed: list[Session] = []
        #: What the server has last answered.
        self.answer: pb.ReportResponse | None = None
        #: Whether it has been frozen or cut off since its last report.
        self.is_silent = False

    @property
    def is_frozen(self) -> bool:
        return self.world.now < self.frozen_until

    @property
    def is_connected(self) -> bool:
        return self.world.server is not None and self.world.now >= max(self.frozen_until, self.cut_until)

    def flush(self) -> None:
        while self.unsent and self.is_connected:
            stream, message = self.unsent.popleft()
            if self.world.server is not None and self.world.sessions.get(stream.name) is stream:
                self.world.server.on_message(stream, message, memoryview(b""))
        while self.closed and self.is_connected:
            self.world.disconnect(self.closed.pop())

    def tick(self) -> None:
        self.flush()
        for place, each in enumerate(self.processes):
            if each.exit_status not in (None, 0):
                self.processes[place] = Process(self.world, self)
        if self.is_connected and self.world.random.random() < 0.8:
            self.report()

    def report(self) -> None:
        world, last = self.world, self.answer
        assert world.server is not None
        request, answer = pb.ReportRequest(worker=self.name, host=self.name), pb.ReportResponse(attempt=world.attempt)
        if last is not None:
            request.job_id, request.attempt, request.planned = JOB_ID, last.attempt, self.size
            for each in self.processes:
                request.processes.add(name=each.name, exit_status=each.exit_status, is_main=each.name == last.main)
        world.server.on_process_report(request, answer)
        if world.random.random() < 0.1:
            # The answer is lost.
            return
        is_new = last is not None and last.attempt != answer.attempt
        self.answer, self.is_silent = answer, False
        for place, each in enumerate(self.processes):
            if each.name in answer.restart or (is_new and each.exit_status is not None):
                world.note(f"{each.name} is restarted: {answer.restart.get(each.name)}")
                each.end(-9)
                self.processes[place] = Process(world, self)
        self.processes += [Process(world, self) for _ in range(self.size - len(self.processes))]


class ScriptWorld:
    """One run. The seed chooses the script, the machines, and which of `faults` happen where."""

    def __init__(self, seed: int, faults: Sequence[str] = FAULTS) -> None:
        self.seed, self.random = seed, random.Random(seed)
        choice = self.random.choice
        self.now, self.names = 0.0, 0
        self.trace: list[str] = []
        #: 0: the server counts the processes.
        self.shards, self.save_every_s = choice((0, 0, 1, 2, 3, 4, 7)), choice((1.0, 600.0))
        self.steps = [choice((1, 3, 6, 14)) for _ in range(choice((1, 1, 2, 3)))]
        #: The longest time to save or load a state, how many sums fit in memory, and how many were fetched.
        self.transfer_s, self.spare_sums, self.fetched = choice((1, 1, 8)), choice((1, 100, 100)), 0
        self.start_s, self.validation_s, self.after_s = choice((1, 8)), choice((1, 4)), choice((1, 6, 20))
        #: Who leaves a loop early: the main process after its second step, or any process by chance.
        self.breaks = choice(("", "", "", "main", "any"))
        self.faults = self.draw_faults(faults) if faults else []
        #: The phase and the kind of each fault that has struck.
        self.struck: list[tuple[str, str]] = []
        self.last_fault_at = 0.0
        #: The loops after which a main process has run all code, and the processes that were ordered to restart.
        self.completed: set[int] = set()
        #: Whether the script uses `main_first`, and before which loops a process has finished such a block.
        self.has_blocks, self.blocks = choice((False, True)), set[int]()
        self.shares_memory = choice((False, True, True))
        self.ordered: set[str] = set()
        self.machines = [Machine(self) for _ in range(choice((1, 2, 2, 3)))]
        self.states, self.attempt, self.term = States(), 1.0, 0
        self.sessions: dict[str, Session] = {}
        self.server: ScriptController | None = None
        self.starts_at, self.is_restored = 0.0, False

    def draw_faults(self, kinds: Sequence[str]) -> list[Fault]:
        """Draw faults for any place, which mostly strike outside training, and faults that wait for a round."""
        choice = self.random.choice
        faults = [
            Fault(choice(kinds), choice(PLACES), earliest_s=self.random.uniform(0, choice((2, 8, 25))))
            for _ in range(choice((2, 4, 6, 9)))
        ]
        # A script that leaves its loops early would rarely reach a late round.
        ends = [min(steps, 2) if self.breaks else steps for steps in self.steps]
        rounds = [(loop, round) for loop, end in enumerate(ends) for round in range(1, end)]
        for _ in range(choice((2, 3, 4)) if rounds else 0):
            kind = choice(kinds)
            place = "chunk" if kind == "break" else choice(("step", "chunk", "sum"))
            faults.append(Fault(kind, place, progress=choice(rounds)))
        return faults

    def new_name(self, prefix: str) -> str:
        self.names += 1
        return f"{prefix}{self.names}"

    def process(self, name: str) -> Process | None:
        running = (each for machine in self.machines for each in machine.processes if each.exit_status is None)
        return next((each for each in running if each.name == name), None)

    def note(self, text: str) -> None:
        self.trace.append(f"{self.now:6.1f} {text}")

    def breaks_now(self, process: Process) -> bool:
        if self.breaks == "main":
            return process.is_main and (process.round or 0) >= 2
        return self.breaks == "any" and self.random.random() < 0.15

    @property
    def has_ended(self) -> bool:
        return self.server is not None and self.server.engine.ended

    def connect(self, join: pb.Join) -> Session:
        assert self.server is not None
        session = self.sessions[join.worker] = Session(join)
        self.note(
            f"{join.worker} asks for loop {join.loop.number} at {join.loop.HasField('round') and join.loop.round}"
        )
        if not self.has_ended:
            self.server.welcome(session)
        return session

    def disconnect(self, session: Session) -> None:
        session.close()
        if self.server is not None and self.sessions.get(session.name) is session:
            del self.sessions[session.name]
            self.server.feed(ev.Left(session.name, "its stream has ended", died=True))

    def reach(self, place: str, process: Process) -> None:
        """Let the faults happen that wait for this place. They mostly wait for the main process."""
        for fault in [each for each in self.faults if each.place == place]:
            if self.is_due(fault, process) and (process.is_main or self.random.random() < 0.3):
                self.faults.remove(fault)
                self.struck.append((self.phase(process), fault.kind))
                self.last_fault_at = self.now
                self.note(f"FAULT {fault.kind} at the {place} of {process.name}")
                self.inject(fault.kind, process, process.machine)

    def is_due(self, fault: Fault, process: Process) -> bool:
        if self.now < fault.earliest_s or not self.has_victim(fault.kind, process):
            return False
        if fault.progress is None:
            return True
        return self.phase(process) == "training" and (process.number, process.round or 0) >= fault.progress

    def has_victim(self, kind: str, process: Process) -> bool:
        if process.exit_status is not None or process.machine.frozen_until == math.inf:
            return False
        if kind == "break":
            return any(self.process(each.receiver) for each in process.unsent)
        if kind == "reset":
            return process.stream is not None
        return kind != "restart" or self.server is not None

    def phase(self, process: Process) -> str:
        """Return the phase of a process. Training lasts from the close of a loop's first round to that of its last."""
        if not process.round:
            return "start-up"
        if not process.is_in_loop:
            return "after the loop"
        if process.is_stepping and self.server is not None:
            loops = self.server.loops
            if process.name in loops.present and 0 < loops.rounds.round < self.steps[process.number]:
                return "training"
        return "joining or leaving"

    def inject(self, fault: str, process: Process, machine: Machine) -> None:
        until = self.now + self.random.choice((2, 8, 14, 40))
        if fault in ("freeze", "cut", "lose"):
            machine.is_silent = True
        if fault == "kill":
            process.end(-9)
        elif fault == "stall":
            process.stalled_until = until
        elif fault == "freeze":
            machine.frozen_until = max(machine.frozen_until, until)
        elif fault == "cut":
            machine.cut_until = until
        elif fault == "reset":
            process.hang_up()
        elif fault == "break":
            process.break_connections()
        elif fault == "lose":
            machine.frozen_until = math.inf
        elif fault == "restart worker":
            for each in machine.processes:
                each.end(-9)
            machine.processes, machine.answer = [], None
        elif fault in ("restart", "wipe"):
            self.stop_server(loses_disk=fault == "wipe")
        if fault == "join" or all(each.frozen_until == math.inf for each in self.machines):
            self.machines.append(Machine(self))

    def stop_server(self, loses_disk: bool) -> None:
        for session in self.sessions.values():
            session.close()
        self.is_restored = not loses_disk and (self.server is not None or self.is_restored)
        self.server, self.sessions, self.starts_at = None, {}, self.now + self.random.choice((0.5, 3))
        if loses_disk:
            # The client submits the job again.
            self.states, self.attempt = States(), self.attempt + 1
        elif self.random.random() < 0.3:
            # The newest state had not reached the disk.
            del self.states.saved[-1:]

    def start_server(self) -> ScriptController:
        record = JobRecord(job_id=JOB_ID, name="", key="", submitted_by="me@w1", submitted_at=self.attempt)
        self.term += 10_000
        arguments = Snapshot(JOB_ID, JOB), self.sessions, lambda: self.now, self.term
        return CheckedController(*arguments, record, cast(Any, self.states), self.is_restored, lambda _text: None)

    def run(self) -> None:
        """Run the job to its end.

        Raises:
            AssertionError: if a rule is broken. It names the seed, and has the last events as a note.
        """
        try:
            while not self.has_ended:
                self.tick()
                assert self.now < self.last_fault_at + RECOVERY_S, "the job does not end"
            assert self.server is not None
            assert self.server.engine.phase == "done", f"the job has failed: {self.server.engine.reason}"
            missing = {*range(len(self.steps))} - self.completed
            assert not missing, f"the job is done, but no main process has run the code after loop {min(missing)}"
        except Exception as error:
            failure = AssertionError(f"seed {self.seed}: {error!r}")
            failure.add_note(f"{self.shards} shards, steps {self.steps}, breaks {self.breaks!r}")
            failure.add_note("\n".join(self.trace[-40:]))
            raise failure from error
        finally:
            for machine in self.machines:
                for each in machine.processes:
                    each.participant.close()

    def tick(self) -> None:
        self.now += TICK_S
        if self.server is None and self.now >= self.starts_at:
            self.server = self.start_server()
        if self.server is not None:
            self.server.feed(ev.Tick())
            for name, worker in [*self.server.engine.workers.items()]:
                if self.now > worker.last_seen + KEEPALIVE_S and name in self.sessions:
                    self.disconnect(self.sessions[name])
        actors: list[tuple[Machine, Machine | Process]] = [(machine, machine) for machine in self.machines]
        actors += [(machine, each) for machine in self.machines for each in machine.processes]
        self.random.shuffle(actors)
        for machine, each in actors:
            if not (machine.is_frozen or self.has_ended or getattr(each, "exit_status", None) is not None):
                each.tick()
                self.check()

    def check(self) -> None:
        if self.server is not None:
            self.ordered.update(self.server.processes.restart)
            present = self.server.loops.present
            shards = self.server.job.data.shards
            assert len(present) <= shards, f"{present} are admitted to {shards} shards"
        heard = [each for machine in self.machines if not machine.is_silent for each in machine.processes]
        mains = [each.name for each in heard if each.is_after_loop and each.name not in self.ordered]
        assert len(mains) <= 1, f"{mains} run the code after a loop as the main process"
