"""The controller of a script: carries out the decisions of `server.script`, and adds up the vectors of each round."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from paramserver.server.controller.controller import Action, Controller
from paramserver.server.controller.history import History
from paramserver.server.controller.script_watch import ScriptWatch
from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.server.partition import delivery
from paramserver.server.partition.intake import header_of
from paramserver.server.partition.partition import Partition
from paramserver.server.partition.store import Store
from paramserver.server.partition.worker_session import Session
from paramserver.server.script.blocks import Blocks
from paramserver.server.script.loops import Admit, Begin, Effect, Loops, Refuse, Request
from paramserver.server.script.processes import SETTLE_S, Process, Processes
from paramserver.server.script.saved_state import Run, SavedState
from paramserver.server.storage.job_records import JobRecord
from paramserver.server.storage.loop_states import LoopStates
from paramserver.server.storage.snapshot import Snapshot
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotReady, ParamserverError, ProtocolError, RequestError
from paramserver.wire.job.methods import BUILT_IN, load_nothing
from paramserver.wire.job.schema import MAX_STEPS, Job
from paramserver.wire.job.states import Ending
from paramserver.wire.tensors.layout import Layout
from paramserver.wire.transport.data_channel import MAX_ATTACHED_BYTES
from paramserver.wire.transport.framing import encode

log = logging.getLogger(__name__)

#: Between two saved states, at least this many times the duration of the last saving passes.
PAUSE_FACTOR = 30


class ScriptController(Controller):
    """A job whose processes run the user's script, each with its own model and optimizer.

    The leases, the sums and the transports are those of every job. The vector on the server is the sum of the last
    round, not θ. The engine hears of a process only once `Loops` has admitted it, and each loop of the script gets a
    new engine, whose version is the number of the open round.

    Each shard also attaches some bytes to a round, which all processes receive. A round may consist of these alone.

    Args:
        record: names the owner of the job.
        states: keeps the states of all scripts.
        is_restored: whether an earlier server has run the job. The other arguments are those of `Controller`.
    """

    def __init__(
        self,
        start: Snapshot,
        sessions: Mapping[str, Session],
        clock: Callable[[], float],
        term: int,
        record: JobRecord,
        states: LoopStates,
        is_restored: bool,
    ) -> None:
        super().__init__(replace(start, engine=None), sessions, clock, term, load_nothing)
        script = start.job.script
        assert script is not None
        self._run = Run(
            key=record.key,
            series=repr((start.job.task.use, script.name)),
            job_id=self.job_id,
            attempt=record.submitted_at,
            continue_from=script.continue_from,
        )
        self.owner, self._home = record.key, record.submitted_by.rpartition("@")[2]
        self._states = states
        self.processes = Processes(is_restored)
        self.loops = Loops(self.processes, states.find, self._is_alive)
        self.loops.expected, self.blocks = script.expected, Blocks(self.loops)
        self.watch = ScriptWatch(self.loops, start.job, lambda text: self.notify(text), clock())
        #: For each process, the key with which it has joined, and the state that it may load.
        self._keys: dict[str, str] = {}
        self._loadable: dict[str, SavedState] = {}
        #: The workers that have reported before they had this job.
        self._newcomers: set[str] = set()
        #: What the processes learn about the current version. It is the same for all of them.
        self._round = pb.Round()
        #: When the newest state was saved, and when the next is due. Before the first, when the job began.
        self.saved_at = self.save_at = clock()
        self._save_every_s = math.inf
        #: When bytes of a state last arrived.
        self.received_at = -math.inf
        #: Why the last state could not be written; empty if it was.
        self.disk_error = ""
        self._begin_engine(self.job, 0 if start.engine is None else start.engine.shards[0].clock)
        if (state := start.engine) is not None:
            ending = Ending(state.cause, state.reason)
            self.feed(ev.Finished(ending) if state.phase == "done" else ev.StopRequested(state.reason, state.cause))

    def _begin_engine(self, job: Job, round: int) -> None:
        # The script may be outside its loops for any time, so `ScriptWatch` decides when the job has waited too long.
        server = job.server.model_copy(update={"absent_s": 0.0, "stuck_s": self.watch.hang_s})
        self.engine = Engine.of_script(job.model_copy(update={"server": server}), self.engine.term, round, self.clock())
        self.partition, self.history = Partition(0, job, BUILT_IN, self.sessions), History()
        self._round = pb.Round(number=round)
        #: Those of the open round, by shard.
        self._attachments: dict[int, pb.Attachment] = {}
        self.add_to(self._totals)

    def _is_alive(self, name: str) -> bool:
        # The engine hears of a process only after the decision to admit it.
        return (worker := self.engine.workers.get(name)) is None or worker.alive

    def takes_part(self, session: Session) -> bool:
        """See `Controller.takes_part`."""
        return session.join.loop.job_id == self.job_id

    def _start(self, session: Session, admission: pb.Admission | None = None) -> None:
        """Let a process wait for its admission."""
        if admission is not None:
            super()._start(session, admission)
            return
        loop = session.join.loop
        try:
            self._loop_job(loop, loop.shards or 1)
        except ParamserverError as error:
            self._refuse_worker(session, str(error))
            return
        fields = {"loop": loop.number, "identity": dict(loop.identity), "origin": dict(loop.origin)}
        round = loop.round if loop.HasField("round") else None
        self._keys[session.name] = session.key
        self.blocks.values = {**loop.blocks, **self.blocks.values}
        super().feed(ev.Left(session.name, "it has joined again", died=False))
        self.loops.request(
            session.name, Request(self._run.model_copy(update=fields), loop.shards, round, loop.is_longer)
        )
        self._carry_out_all()

    def _loop_job(self, loop: pb.Loop, shards: int) -> tuple[Job, Layout]:
        """Return the job with the settings of a loop, and the loop's vector.

        Raises:
            ParamserverError: if they are invalid.
        """
        if loop.round >= MAX_STEPS or not loop.save_every_s > 0:
            raise RequestError(f"round {loop.round} or save_every_s = {loop.save_every_s:g} is out of range")
        sections = self.submitted.model_dump()
        sections["data"]["shards"], sections["train"]["dtype"] = shards, loop.dtype
        sections["wire"] |= {"push": loop.codec, "pull": loop.codec}
        return Job.from_dict(sections), _layout(loop.size, loop.dtype)

    def take(self, session: Session, message: pb.TrainRequest, payload: memoryview) -> None:
        """See `Controller.take`. A process that is not in the open loop may still send what it has computed."""
        if self.loops.open is None or session.name not in self.loops.open.admitted:
            return
        if session.has_begun and message.HasField("attachment"):
            self._take_attachment(session, message.attachment)
        else:
            super().take(session, message, payload)

    def _take_attachment(self, session: Session, attachment: pb.Attachment) -> None:
        if len(attachment.data) * self.job.data.shards > MAX_ATTACHED_BYTES:
            raise ProtocolError(f"an attachment of {len(attachment.data)} bytes is too large")
        if self.engine.check(session.name, attachment.shard, attachment.term, attachment.step) is None:
            self._attachments[attachment.shard] = attachment
        if attachment.HasField("push"):
            self._do(self._handle(ev.Pushed((header_of(session.name, attachment.push),), attachment.push.pull)))

    def _carry_out(self, effect: ev.Effect) -> Action[ev.Event | None]:
        if isinstance(effect, ev.Accept) and effect not in self._received:
            # The shard has no vector to hold.
            self.timeline.ended(self.engine.shards[effect.shard].holder or "", *effect, self._now)
            return None
        return (yield from super()._carry_out(effect))

    def feed(self, event: ev.Event) -> None:
        """See `Controller.feed`."""
        super().feed(event)
        if isinstance(event, ev.Left):
            self.loops.left(event.worker)
        if isinstance(event, ev.Left | ev.Tick):
            self._carry_out_all()
        if isinstance(event, ev.Tick) and (reason := self.watch.check(self.engine, self.clock())):
            super().feed(ev.Broken(reason))

    def instruct(self, report: pb.ReportRequest, answer: pb.ReportResponse) -> None:
        """See `Controller.instruct`. The job ends when a worker reports the end of the main process."""
        if report.job_id != self.job_id:
            self._newcomers.add(report.worker)
        elif report.worker not in self._newcomers:
            # The server has lost its state.
            self.processes.is_restored = True
        is_current = (report.job_id, report.attempt) == (self.job_id, self._run.attempt)
        processes = [
            Process(each.name, each.exit_status if each.HasField("exit_status") else None, each.is_main, each.error)
            for each in (report.processes if report.job_id == self.job_id else ())
            # A process of an earlier attempt continues if it still runs, and it may be the main one.
            if is_current or not each.HasField("exit_status")
        ]
        refusal = report.refusal if is_current else ""
        planned, self.loops.pause_s = report.planned if is_current else 0, answer.pause_s
        self.processes.report(report.worker, processes, refusal, planned, report.host == self._home, self.clock())
        self._carry_out_all()
        if (outcome := self.processes.outcome(self._idle())) is not None:
            self.watch.name_failures(outcome)
            self.exit_status = outcome.exit_status
            self.feed(ev.Finished(Ending("steps", outcome.reason)) if outcome.is_done else ev.Broken(outcome.reason))
        answer.main = self.processes.main
        if self.loops.open is not None and self.processes.clock >= SETTLE_S and (counts := self.processes.planned):
            answer.further = max(0, math.ceil((self.loops.open.shards - sum(counts)) / len(counts)))
        answer.restart.update({each.name: why for each in processes if (why := self.processes.restart.get(each.name))})

    def _idle(self) -> list[str]:
        """Return the processes for which the end of the job need not wait."""
        # A program that reports by itself cannot report its death.
        is_alone = self.job.script is not None and self.job.script.is_running
        gone = [name for name in self.processes.running() if is_alone and name not in self.sessions]
        return [*self.loops.waiting, *self.loops.present, *gone]

    def shows(self, process: str) -> bool:
        """See `Controller.shows`."""
        return process == self.processes.shown

    def _carry_out_all(self, effects: Sequence[Effect] = ()) -> None:
        for effect in () if self.engine.ended else (*effects, *self.loops.decide()):
            session = self.sessions[effect.process]
            match effect:
                case Refuse():
                    self._refuse_worker(session, effect.reason)
                case Begin():
                    self._begin_loop(session.join.loop, effect)
                case Admit():
                    self._admit(session, effect)

    def _begin_loop(self, loop: pb.Loop, begin: Begin) -> None:
        log.info("job %s continues at round %d of loop %d", self.job_id, begin.round, loop.number)
        for name in begin.dropped:
            self.sessions[name].close()
        job, layout = self._loop_job(loop, self.loops.all[loop.number].shards)
        self._begin_engine(job, begin.round)
        self._new_vector(layout, begin.round)
        self._save_every_s = loop.save_every_s
        # The processes may have the only copy of this round's state.
        self.save_at = -math.inf if loop.HasField("round") else self.clock() + loop.save_every_s

    def _new_vector(self, layout: Layout, round: int) -> None:
        self.partition.store = Store(self.job, BUILT_IN, layout, [np.zeros(layout.size, layout.dtype)], MAX_STEPS)
        self.partition.store.restore(round, {})
        for name in self.engine.workers.keys() & self.sessions.keys():
            self.sessions[name].knows_layout, self.sessions[name].slots = False, {}

    def _admit(self, session: Session, admit: Admit) -> None:
        admission = pb.Admission(is_behind=admit.round < 0, round=max(admit.round, 0), notice=admit.notice)
        admission.is_main, admission.takes_over = self.processes.tell(session.name), admit.takes_over
        if admit.state is not None:
            self._loadable[session.name] = admit.state
            admission.shards = admit.state.shards
            admission.loads, admission.is_earlier = True, not admit.state.run.shares_attempt(self._run)
        if not admit.is_finished:
            admission.shards, admission.saves = self.job.data.shards, admission.is_main and self.loops.needs_state
            self._start(session, admission)
            return
        if admission.is_behind:
            super().feed(ev.Left(session.name, "it has to start again", died=False))
        admission.is_finished = True
        started = pb.JobStarted(job_id=self.job_id, job_json=self.job.to_json(), admission=admission)
        started.heartbeat_s = self.engine.longest_heartbeat_s
        session.send(encode(pb.TrainResponse(job=started)))

    def _apply(self, update: ev.Apply) -> ev.Event | None:
        self.loops.close_round()
        self.watch.close_round(self._now)
        attachments, store = [self._attachments.pop(shard) for shard in range(self.job.data.shards)], self.store
        self._round = pb.Round(
            number=update.version,
            has_sum=not any(each.HasField("push") for each in attachments),
            attachments=[each.data for each in attachments],
            saves=self.loops.needs_state or self._now >= self.save_at,
        )
        if self._round.has_sum:
            return super()._apply(update)
        assert store is not None
        self._totals.examples += sum(c.samples for c in ev.addends(update.gradients))
        store.incoming.held.clear()
        store.restore(update.version, {})
        if size := max(each.size for each in attachments):
            self._new_vector(_layout(size, self.job.train.dtype), update.version)
        return None

    def send_work(self, session: Session, grant: ev.Grant) -> None:
        """See `Controller.send_work`. A vector that is no sum is left out."""
        if not self._round.has_sum:
            session.held = grant.version
        super().send_work(session, grant)

    def _work_message(self, grant: ev.Grant, in_step: bool) -> pb.TrainResponse:
        message = delivery.work_message(grant, in_step)
        message.work.round.CopyFrom(self._round)
        message.work.round.is_main = self.processes.tell(grant.worker)
        return message

    def check_caller(self, process: str, key: str) -> None:
        """Check that a process has joined with this key.

        Raises:
            NotReady: if it has not, for example because the server was restarted.
        """
        if self.engine.ended or self._keys.get(process) != key:
            raise NotReady(f"process {process!r} takes no part in job {self.job_id}")

    def loadable(self, process: str, round: int) -> SavedState:
        """Return the state that a process was told to load.

        Raises:
            NotReady: if there is none.
        """
        if process not in self._loadable or self._loadable[process].round != round:
            raise NotReady(f"there is no state of round {round} for process {process!r}")
        return self._loadable[process]

    def answer_offer(self, offer: pb.SaveStateRequest) -> pb.SaveStateResponse | None:
        """Answer a process that offers its state; None if it has to wait for the main process, see `Loops.offer`."""
        name = offer.caller.process
        self.watch.note_waiting(name, self.clock())
        was_admitted = name in self.engine.workers
        answer = self.loops.offer(name, offer.caller.loop, offer.round, offer.is_last)
        if was_admitted and self.loops.open is not None and name in self.loops.open.leaving:
            super().feed(ev.Left(name, "it has reached the end of the loop", died=False))
        if answer is None:
            return None
        reply = pb.SaveStateResponse(send=answer.send, is_behind=answer.is_behind, is_main=answer.is_main)
        if answer.state is not None and answer.state.digest != offer.digest[:64].hex():
            self._loadable[name], reply.differs = answer.state, True
        return reply

    def save(self, offer: pb.SaveStateRequest, chunks: Sequence[bytes], checksum: str, took_s: float) -> None:
        """Keep the state that the server has asked for.

        Raises:
            NotReady: if the job has continued without this process meanwhile.
        """
        loop, answer = self.loops.open, self.answer_offer(offer)
        if loop is None or answer is None or not answer.send:
            raise NotReady("the job has continued without this process")
        run = loop.run.model_copy(update={"origin": loop.run.origin | dict(offer.origin)})
        state = SavedState(run=run, round=offer.round, is_last=offer.is_last, digest=offer.digest[:64].hex())
        state, began = state.model_copy(update={"checksum": checksum, "shards": loop.shards}), self.clock() - took_s
        self.save_at = math.inf
        self._states.add(state, chunks).add_done_callback(lambda done: self._note_written(done.result(), began))
        self._carry_out_all(self.loops.save(state))

    def _note_written(self, error: str, began: float) -> None:
        now = self.clock()
        if error and error != self.disk_error:
            log.error("job %s: %s", self.job_id, error)
            self.notify(f"{error}. Training continues, and the server keeps the newest state in memory")
        self.disk_error, self.saved_at = error, self.saved_at if error else now
        if self.save_at == math.inf:
            self.save_at = now + max(self._save_every_s, PAUSE_FACTOR * (now - began))

    @property
    def durability(self) -> str:
        """A description of what is saved."""
        saved = max(self.loops.all.items(), key=lambda each: each[0])[1].saved if self.loops.all else None
        return self.disk_error or ("no state is saved yet" if saved is None else f"step {saved.round} is saved")

    @property
    def total_steps(self) -> int:
        """0, because only the script knows the number."""
        return 0

    def waits(self, now: float) -> list[pb.Wait]:
        """See `Controller.waits`. Outside its loops, the script waits for no shard."""
        return [] if self.loops.open is None and any(self.processes.running()) else super().waits(now)

    def set_policy(self, _changes: Any) -> None:
        """Refuse every change: all processes need the same sums."""
        raise RequestError(f"job {self.job_id} is a script, which always runs in plain sync")

    def announce_end(self, session: Session) -> None:
        """See `Controller.announce_end`. The idle processes of workers have not heard of this job."""
        if self.takes_part(session):
            super().announce_end(session)

    def snapshot(self, is_brief: bool = False) -> Snapshot:  # noqa: ARG002
        """Return the job, and how it has ended if it has. `LoopStates` has the rest."""
        state = self.engine.state(self.clock()) if self.engine.ended else None
        state = state and state.model_copy(update={"version": 0})
        return Snapshot(self.job_id, self.submitted, state, submitted_by=self.submitted_by)

    def confirm_end(self) -> None:
        """Do nothing: there are no parameters to check."""


def _layout(size: int, dtype: str) -> Layout:
    return Layout.from_proto([pb.Tensor(name="sum", shape=[size])], dtype)
