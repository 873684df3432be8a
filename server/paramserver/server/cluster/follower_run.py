"""A job on a follower: its part of θ, updated as the coordinator orders."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence

from paramserver.server.cluster.follower_engine import Command, Effect, Fetch, FollowerEngine, Measure, SendParameters
from paramserver.server.engine import events as ev
from paramserver.server.job import delivery
from paramserver.server.job.first_parameters import receive_parameters
from paramserver.server.job.intake import Received, open_slot, receive_push, receive_rows, split_pushes
from paramserver.server.job.recovery import check_replayed
from paramserver.server.job.run import hold_logged, log_failure
from paramserver.server.job.worker_session import Session
from paramserver.server.parameters.store import Frozen, Store
from paramserver.server.storage.snapshot import Parameters, Snapshot
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.server.storage.wal import WriteAheadLog
from paramserver.server.storage.wal_reader import records, segments
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotReady, ProtocolError
from paramserver.wire.job import Job, TrainSection
from paramserver.wire.transport.framing import encode

log = logging.getLogger(__name__)

#: Seconds for which a copy of θ is kept for its readers.
CAPTURED_S = 60.0

#: Sends a message to the coordinator; never waits.
Send = Callable[[pb.FollowResponse], None]


class FollowerRun:
    """A job on partition `partition`; `save` writes a snapshot of it in the background."""

    def __init__(
        self,
        job_id: str,
        job: Job,
        sessions: Mapping[str, Session],
        partition: int,
        send: Send,
        save: Callable[[Snapshot, int | None], None],
        term: int,
    ) -> None:
        self.job_id = job_id
        #: The job as submitted; `job` has the current policy.
        self.submitted = job
        self.job = job
        self.engine = FollowerEngine(job, term)
        #: None before the first parameters.
        self.store: Store | None = None
        #: None if gradients are not logged.
        self.wal: WriteAheadLog | None = None
        self._sessions = sessions
        self._partition = partition
        self._send = send
        self._save = save
        #: Copies of θ by capture number, and how many times each was handed out.
        self._captures: dict[int, asyncio.Future[Frozen]] = {}
        self._handed_out: Counter[int] = Counter()

    def snapshot(self) -> Snapshot:
        """Copy what a restart needs."""
        parameters = None if self.store is None else Parameters.of(self.store)
        train = None if self.job is self.submitted else self.job.train
        return Snapshot(self.job_id, self.submitted, self.engine.state(), parameters, train=train)

    def go_back(self, directory: StateDirectory | None, version: int) -> None:
        """Restore a new run to a version, from a snapshot and the write-ahead log.

        Raises:
            NotReady: if they do not lead to this version.
            StateError: if they are those of another server or job.
        """
        snapshot = None if directory is None else directory.newest(version)
        if directory is None or snapshot is None or snapshot.job_id != self.job_id:
            raise NotReady(f"no snapshot leads to version {version} of job {self.job_id} any more")
        if snapshot.train is not None:
            self.switch_policy(snapshot.train)
        if (state := snapshot.engine) is not None and snapshot.parameters is not None:
            self.engine.restore(state)
            self.store = snapshot.parameters.to_store(self.job, self._partition, state.total_steps, state.version)
        for record, train in records(snapshot.version, segments(directory.path, directory.tag), version):
            self.switch_policy(train)
            hold_logged(self.store, record, len(self.engine.clocks))
            self.engine.replay(record.header)
            self.command(ev.Apply(record.version, record.step, (record.header,), record.squares))
            check_replayed(record, self.store, self.engine)
        if self.engine.version != version:
            raise NotReady(f"the log leads to version {self.engine.version} of job {self.job_id}, not to {version}")

    async def captured(self, number: int) -> Frozen | None:
        """Return a capture's copy of θ. It is handed out once for the flat vector and once for each table.

        Returns None if the capture has expired or does not happen in time.
        """
        try:
            async with asyncio.timeout(CAPTURED_S):
                copied = await asyncio.shield(self._capture(number))
        except TimeoutError:
            return None
        self._handed_out[number] += 1
        if self._handed_out[number] > len(copied.tables):
            self._drop_capture(number)
        return copied

    def _capture(self, number: int) -> asyncio.Future[Frozen]:
        """Return the future for a capture's copy of θ. The reader may arrive before the capture command."""
        if number not in self._captures:
            loop = asyncio.get_running_loop()
            self._captures[number] = loop.create_future()
            loop.call_later(CAPTURED_S, self._drop_capture, number)
        return self._captures[number]

    def _drop_capture(self, number: int) -> None:
        self._captures.pop(number, None)
        self._handed_out.pop(number, None)

    def command(self, command: Command) -> None:
        """Carry out a command of the coordinator when its turn has come."""
        self._carry_out(self.engine.command(command))

    def switch_policy(self, train: TrainSection) -> None:
        """Switch the policy before any worker has joined."""
        if train != self.job.train:
            self.command(ev.SwitchPolicy(train))

    def take(self, session: Session, message: pb.TrainRequest, payload: memoryview) -> None:
        """Handle a message of a worker.

        Raises:
            ParamserverError: if it breaks the protocol so badly that the stream has to end.
        """
        kind = message.WhichOneof("kind")
        if kind == "pull":
            session.has_begun = message.pull.job_id in ("", self.job_id)
        if not session.has_begun and kind != "initial":
            # The message is about an earlier job.
            answer_over(session, message)
            return
        match kind:
            case "pull":
                pull = message.pull
                session.rows.clear()
                self._fetch(session, pull.version, pull.number, pull.held if pull.HasField("held") else None)
            case "push":
                self._take_pushes(session, [(message.push, payload)])
                if message.push.number:
                    # The push also asks for the next version.
                    self._fetch(session, message.push.version + 1, message.push.number, None)
            case "pushes":
                self._take_pushes(session, split_pushes(session.name, message.pushes.pushes, payload))
            case "pull_rows":
                rows = message.pull_rows
                if refusal := self.engine.check(session.name, rows.shard, rows.term, rows.step):
                    self._refuse(refusal)
                else:
                    self._feed(delivery.send_rows(session, rows, payload, self.store))
            case "push_rows":
                self._feed(receive_rows(session, message.push_rows, payload, self.engine, self.store))
            case "slot":
                # A worker frees its memory when it hears that the job is over.
                if self.engine.phase != "done":
                    open_slot(session, message.slot, self.store)
            case "initial":
                self._take_initial(session, message.initial, payload)
            case "heartbeat":
                pass
            case _:
                raise ProtocolError(
                    f"worker {session.name} sent {kind or 'an empty message'}, which only the coordinator accepts"
                )

    def _fetch(self, session: Session, version: int, number: int, held: int | None) -> None:
        if number >= session.number:
            session.number, session.held = number, held
        self._carry_out(self.engine.fetch(Fetch(session.name, version, number)))

    def _take_pushes(self, session: Session, pushes: Sequence[tuple[pb.Push, memoryview]]) -> None:
        for push, payload in pushes:
            received = receive_push(session, push, payload, self.engine, self.store, self.job)
            if isinstance(received, Received):
                self._carry_out(self.engine.push(received.header), received)
            else:
                self._feed(received)

    def _take_initial(self, session: Session, initial: pb.Initial, payload: memoryview) -> None:
        if self.engine.phase == "initialise":
            if self.engine.check(session.name, initial.shard, initial.term, 0) is not None:
                return
            job, total_steps = self.job, self.engine.total_steps
            received = receive_parameters(session, initial, payload, job, self._partition, total_steps)
            if not isinstance(received, Store):
                self._feed(received)
                return
            self.store = received
            self._carry_out(self.engine.start_training())
        if self.engine.phase == "train":
            # Report again if a new worker resends θ because the first died before the coordinator had its part.
            self._send(pb.FollowResponse(initialised=pb.Initialised()))

    def _feed(self, event: ev.Event | None) -> None:
        """Handle the outcome of a message that completed no gradient."""
        match event:
            case ev.Pushed((header,)):
                # A gradient that is refused before it is complete.
                self._carry_out(self.engine.push(header))
            case ev.Misbehaved(worker, shard, step, reason):
                self._refuse(ev.Refuse(worker, shard, step, ev.Code.INVALID, reason))
            case ev.Failed(worker, reason):
                self._refuse(ev.Refuse(worker, 0, 0, ev.Code.INVALID, reason))
            case ev.Broken(reason):
                self._send(pb.FollowResponse(broken=pb.Failure(reason=reason)))

    def _refuse(self, refusal: ev.Refuse) -> None:
        if refusal.code is ev.Code.INVALID:
            # The coordinator counts the fault and answers the worker.
            bad = pb.Bad(worker=refusal.worker, shard=refusal.shard, step=refusal.step, reason=refusal.reason)
            self._send(pb.FollowResponse(bad=bad))
        elif (session := self._sessions.get(refusal.worker)) is not None:
            delivery.send_refusal(session, refusal)

    def _carry_out(self, effects: Sequence[Effect], received: Received | None = None) -> None:
        """Carry out the engine's effects; `received` is the gradient to accept. Report errors, which end the job."""
        waiting = deque(effects)
        try:
            while waiting:
                self._carry_out_one(waiting[0], received)
                waiting.popleft()
        except Exception as error:
            reason = log_failure(error, self.engine.version)
            self._send(pb.FollowResponse(broken=pb.Failure(reason=reason)))
            if any(isinstance(effect, pb.Check) for effect in waiting):
                # The coordinator waits for this answer before it handles the report.
                self._send(pb.FollowResponse(checked=pb.Checked(fault=reason)))

    def _carry_out_one(self, effect: Effect, received: Received | None) -> None:
        store = self.store
        match effect:
            case ev.Refuse():
                self._refuse(effect)
            case ev.SwitchPolicy(train):
                self._switch_policy(train)
            case ev.End(_, reason):
                log.info("job %s is over: %s", self.job_id, reason)
            case pb.Save():
                self._save(self.snapshot(), effect.common if effect.HasField("common") else None)
                if self.wal is not None:
                    self.wal.snapshot_begun()
            case _ if store is None:
                raise AssertionError(f"{effect} came before the parameters")
            case ev.Accept(shard, step):
                assert received is not None
                store.hold(shard, received.blocks, received.is_lent, received.rows)
                term, version = received.header.term, received.header.version
                self._send(pb.FollowResponse(held=pb.Held(shard=shard, term=term, step=step, version=version)))
            case Measure(update):
                part, rows = store.measure(update.gradients)
                self._send(pb.FollowResponse(sums=pb.Sums(values=part.tobytes(), rows=rows)))
            case ev.Apply(version, step, gradients, squares):
                if self.wal is not None:
                    self.wal.append(effect, 0.0, store)
                store.apply(version, step, gradients, squares)
            case SendParameters(worker):
                session = self._sessions.get(worker)
                if session is not None:
                    work = pb.Work(version=store.version, last=True, number=session.number)
                    delivery.send_parameters(session, store, pb.TrainResponse(work=work))
            case pb.Keep(version=version):
                store.keep_best(version)
            case pb.Check():
                self._send(pb.FollowResponse(checked=pb.Checked(fault=store.why_unusable())))
            case pb.Capture(number=number, best=best):
                captured = self._capture(number)
                if not captured.done():
                    captured.set_result(store.frozen(best))

    def _switch_policy(self, train: TrainSection) -> None:
        self.job = self.job.model_copy(update={"train": train})
        if self.wal is not None:
            self.wal.pause()
        if self.store is not None:
            # Unlike on the coordinator, gradients that are held here may still be part of an update.
            self.store.switch_policy(self.job, keeps_gradients=True)
            for session in self._sessions.values():
                session.knows_layout = False


def answer_over(session: Session, message: pb.TrainRequest) -> None:
    """If a worker waits for an answer about an earlier job, tell it that there is none."""
    if message.WhichOneof("kind") in ("pull", "pull_rows"):
        session.send(encode(pb.TrainResponse(ended=pb.JobEnded(job_id=message.pull.job_id))))
