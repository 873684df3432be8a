"""The controller of a script: carries out the decisions of `server.script_engine`."""

from __future__ import annotations

import logging
import math
import socket
from collections.abc import Callable, Mapping, Sequence

from paramserver.server.controller import membership
from paramserver.server.controller.history import History
from paramserver.server.controller.inbox import Inbox
from paramserver.server.controller.platforms import Platform
from paramserver.server.controller.timeline import Timeline
from paramserver.server.engine import events as ev
from paramserver.server.engine.times import bottleneck
from paramserver.server.partition import delivery
from paramserver.server.partition.partition import log_failure
from paramserver.server.partition.totals import Totals
from paramserver.server.partition.worker_session import Session
from paramserver.server.script_controller.relay import Relay
from paramserver.server.script_controller.state_saver import StateSaver
from paramserver.server.script_controller.watch import ScriptWatch
from paramserver.server.script_engine.blocks import Blocks
from paramserver.server.script_engine.engine import Finished, Planned, ScriptEngine, ScriptEvent, Summed
from paramserver.server.script_engine.loops import Admit, BeginLoop, Effect, Loops, Offer, RefuseProcess, Request
from paramserver.server.script_engine.planning import Traits
from paramserver.server.script_engine.processes import WORKER_DISCOVERY_S, Process, Processes
from paramserver.server.script_engine.rounds import Close, GiveUp, Open, Send
from paramserver.server.script_engine.saved_state import RunIdentity, SavedState
from paramserver.server.storage.job_records import JobRecord
from paramserver.server.storage.loop_states import LoopStates
from paramserver.snapshots.snapshot import Snapshot
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotReady, ParamserverError, ProtocolError, RequestError, failure_kind
from paramserver.wire.job.schema import MAX_STEPS, Job
from paramserver.wire.job.states import Ending
from paramserver.wire.tensors.sum_tree import sum_tree
from paramserver.wire.transport.data_channel import MAX_ATTACHED_BYTES
from paramserver.wire.transport.framing import encode

log = logging.getLogger(__name__)

#: The network is reported as the bottleneck if the processes spend this fraction of their time waiting for the sum.
LINK_BOUND_WAIT_SHARE = 0.1


class ScriptController:
    """A job whose processes run the user's script, each with its own model and optimizer, as a `RunningJob`.

    The server holds no vector: the processes add theirs among themselves, as `RoundScheduler` plans it. The engine
    hears of a process only once `Loops` has admitted it, and each loop of the script gets a new engine.

    Each shard also attaches some bytes to a round, which all processes receive. A round may consist of these alone.

    Args:
        start: the job and, if it has ended, how.
        sessions: the workers that are connected to this server, by name.
        clock: returns monotonic seconds.
        term: the last lease term that the server has issued.
        record: names the owner of the job.
        states: keeps the states of all scripts.
        is_restored: whether an earlier server has run the job.
        notify: adds a message for the owner to the output of the job.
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
        notify: Callable[[str], None],
    ) -> None:
        self.job_id = start.job_id
        self.submitted = start.job
        self.submitted_by = start.submitted_by
        self.last_state: Snapshot | None = None
        self.owner = record.key
        self.sessions = sessions
        self.clock = clock
        self.inbox = Inbox[ScriptEvent](self._serve)
        self.timeline = Timeline()
        self.platforms: Sequence[Platform] = []
        #: A placeholder, because only the script knows how many steps it will take.
        self.total_steps = 0
        #: The exit status of a script that has failed; 0 if it is unknown.
        self.exit_status = 0
        self._notify = notify
        self._totals = Totals()

        script = start.job.script
        assert script is not None
        self._run = RunIdentity(
            key=record.key,
            series=repr((start.job.task.use, script.name)),
            job_id=self.job_id,
            attempt=record.submitted_at,
            continue_from=script.continue_from,
        )
        self._owner_host = record.submitted_by.rpartition("@")[2]
        self._relay = Relay()
        self.processes = Processes(is_restored)
        # A server without its disk knows no earlier plan, so the numbers of plans come from the clock.
        self.loops = Loops(self.processes, states.find, self._is_alive, last_plan=int(clock() * 1e6))
        self.loops.expected = script.expected
        self.blocks = Blocks(self.loops)
        self.watch = ScriptWatch(self.loops, start.job, notify, clock())
        self.state_saver = StateSaver(record, self.loops, self.watch, states, notify, clock)
        #: The key with which each process has joined.
        self._keys: dict[str, str] = {}
        #: The state that each process may load.
        self._loadable_states: dict[str, SavedState] = {}
        #: The workers that have reported before they had this job.
        self._newcomers: set[str] = set()

        state = start.engine
        self._begin_engine(start.current_job, term, 0 if state is None else state.shards[0].clock)
        if state is not None and state.phase == "done":
            self.feed(Finished(Ending(state.cause, state.reason)))
        elif state is not None:
            self.feed(ev.StopRequested(state.reason, state.cause))

    def _begin_engine(self, job: Job, term: int, round: int) -> None:
        # The script may be outside its loops for any time, so `ScriptWatch` decides when the job has waited too long.
        server = job.server.model_copy(update={"stuck_s": self.watch.hang_s})
        self.engine = ScriptEngine(job.model_copy(update={"server": server}), term, round, self.clock())
        self.engine.seconds = self._totals.seconds
        #: The job with the settings of the open loop.
        self.job = job
        self.history = History()

    def begin(self, totals: Totals) -> None:
        """Add this job's statistics to the server's totals from now on."""
        self._totals = totals
        self.engine.seconds = totals.seconds

    def _serve(self) -> None:
        """Let the engine handle the events in the inbox, and record its effects."""
        while (event := self.inbox.receive()) is not None:
            now = self.clock()
            try:
                with membership.recording_deaths(self, event, now):
                    effects = self.engine.handle(event, now)
                for effect in effects:
                    self._record(effect, now)
            except Exception as error:
                self.inbox.follow_up = ev.Broken(log_failure(error, self.engine.version), failure_kind(error))

    def _record(self, effect: ev.Effect, now: float) -> None:
        match effect:
            case ev.Grant():
                self.timeline.record_grant(effect, now)
            case ev.Revoke():
                self.timeline.record_revocation(effect.worker, effect.shard, now)
            case ev.Progress():
                self.history.record(effect)
                self._totals.steps += 1
            case ev.End():
                self.timeline.record_job_end(now)
                for session in self.sessions.values():
                    self.announce_end(session)

    def announce_end(self, session: Session) -> None:
        """Tell a process how the job has ended."""
        if self.includes(session) and not session.is_refused:
            delivery.send_end(session, self.job_id, self.engine.phase, self.engine.reason)

    def _is_alive(self, name: str) -> bool:
        # Treat an unknown process as alive: the engine learns of a process only after it has been admitted.
        worker = self.engine.workers.get(name)
        return worker is None or worker.usable

    def includes(self, session: Session) -> bool:
        """Return whether a stream belongs to a process of this script."""
        return session.join.loop.job_id == self.job_id and session.key.computes_for(self.owner)

    def welcome(self, session: Session) -> None:
        """Let a process of this script wait for its admission."""
        if not self.includes(session):
            session.drop_tensors()
            return
        loop = session.join.loop
        try:
            self._loop_job(loop, loop.shards or 1)
        except ParamserverError as error:
            membership.refuse(session, self.job_id, str(error))
            return
        fields = {"loop": loop.number, "identity": dict(loop.identity), "origin": dict(loop.origin)}
        round = loop.round if loop.HasField("round") else None
        self._announce_leave(session.name)
        self._keys[session.name] = session.key.name
        self.blocks.values = {**loop.blocks, **self.blocks.values}
        self.inbox.put(ev.Left(session.name, "it has joined again", died=False))
        self.loops.request(
            session.name, Request(self._run.model_copy(update=fields), loop.shards, round, loop.is_longer)
        )
        self._carry_out_all()

    def _loop_job(self, loop: pb.Loop, shards: int) -> Job:
        """Return the job with the settings of a loop.

        Raises:
            ParamserverError: if they are invalid.
        """
        if loop.round >= MAX_STEPS or not loop.save_every_s > 0:
            raise RequestError(f"round {loop.round} or save_every_s = {loop.save_every_s:g} is out of range")
        sections = self.submitted.model_dump()
        sections["data"]["shards"] = shards
        sections["wire"] |= {"push": loop.codec, "pull": loop.codec}
        return Job.from_dict(sections)

    def on_message(self, session: Session, message: pb.TrainRequest, payload: memoryview) -> None:
        """Handle a message of a process. One that is not in the open loop may still send what it has computed."""
        name = session.name
        kind = message.WhichOneof("kind")
        if kind == "heartbeat" and message.heartbeat.transfers:
            self.inbox.put(ev.Transferred(name, self.clock()))
        if self._session_in_loop(name) is None:
            return
        waits = False
        if kind == "progress":
            waits = self._on_progress(session, message.progress)
        self.inbox.put(ev.Pulled(name) if waits else ev.Heartbeat(name))
        if kind == "connections":
            self.loops.rounds.on_connections(name, message.connections)
        if kind != "peer":
            self._advance()
        elif (receiver := self._session_in_loop(message.peer.process)) is not None:
            self._relay.forward(session, receiver, message.peer, payload)

    def _session_in_loop(self, name: str) -> Session | None:
        """Return the stream of a process in the open loop; None if a worker outside the job has taken its name."""
        loop = self.loops.open
        session = self.sessions.get(name)
        if loop is None or session is None or not self.includes(session):
            return None
        return session if name in loop.admitted or name in loop.leaving else None

    def _announce_leave(self, name: str) -> None:
        """Tell the other processes to disconnect from the named process, whose key may have been revoked."""
        if name not in self._keys:
            return
        for other in list(self.sessions.values()):
            if other.name != name and self.includes(other):
                other.send(encode(pb.TrainResponse(peer=pb.Peer(process=name, left=True))))

    def _on_progress(self, session: Session, progress: pb.Progress) -> bool:
        """Check and record the progress of a process, and return whether it now waits for others."""
        name = session.name
        rounds = self.loops.rounds
        now = self.clock()
        for part in progress.parts:
            if len(part.attachment) * self.job.data.shards > MAX_ATTACHED_BYTES:
                raise ProtocolError(f"an attachment of {len(part.attachment)} bytes is too large")
            if not (math.isfinite(part.loss) and 0 <= part.weight < math.inf):
                raise ProtocolError(f"a part has the loss {part.loss} and the weight {part.weight}")
        session.received += progress.sent
        session.sent += progress.received
        self.watch.note_waiting(name, now)
        if progress.parts and progress.plan == rounds.plan.number:
            for first, count in sum_tree(self.job.data.shards).cover(rounds.allocation.get(name, ())):
                self.timeline.record_push(name, first, progress.round, now, count=count)
        return rounds.on_progress(name, progress, now)

    def _advance(self) -> None:
        """Carry out the decisions about the rounds of the open loop."""
        loops = self.loops
        processes = self.processes
        now = self.clock()
        saves = False
        if loops.open is None or self.engine.ended:
            return
        if loops.upload is None:
            loops.rounds.awaited = None
        leaving = [name for name in loops.open.leaving if name in self.sessions]
        running = {*processes.running(), *loops.open.admitted}.union(*processes.unheard.values())
        needs_state = loops.upload is None and loops.needs_state
        for effect in loops.rounds.decide(loops.present, leaving, running, processes.main, needs_state, now):
            match effect:
                case Close():
                    self._close_round(effect)
                    saves = needs_state or (loops.upload is None and now >= self.state_saver.due_at)
                case Open(allocation):
                    self.inbox.put(Planned(allocation, processes.main))
                case Send(name, message):
                    message.is_main = processes.tell(name)
                    message.saves = saves and not loops.rounds.is_behind(name)
                    self.sessions[name].send(encode(pb.TrainResponse(round=message)))
                case GiveUp(name):
                    self._notify(f"process {name} has to start again: nobody has the gradients that it has missed")
                    loops.left(name)
                    self._admit(self.sessions[name], Admit(name, -1, is_finished=True))

    def _close_round(self, close: Close) -> None:
        self.loops.close_round()
        self.watch.close_round(self.clock())
        headers = (
            ev.GradientHeader(name, shard, 0, close.round, close.round, part.rows, part.loss, part.weight)
            for shard, (name, part) in enumerate(close.parts)
        )
        self._totals.examples += sum(part.rows for _, part in close.parts)
        self.inbox.put(Summed(tuple(headers)))

    def feed(self, event: ScriptEvent) -> None:
        """Handle an event. The loss of a process and a tick may also change the loops."""
        self.inbox.put(event)
        if isinstance(event, ev.Left):
            self.loops.left(event.worker)
            self._announce_leave(event.worker)
        if isinstance(event, ev.Left | ev.Tick):
            self._carry_out_all()
        if isinstance(event, ev.Tick) and (reason := self.watch.check(self.engine, self.clock())):
            self.inbox.put(ev.Broken(reason))

    def on_process_report(self, report: pb.ReportRequest, answer: pb.ReportResponse) -> None:
        """Tell a worker which processes to run. The job ends when a worker reports the end of the main process."""
        if report.job_id != self.job_id:
            self._newcomers.add(report.worker)
        elif report.worker not in self._newcomers:
            # The worker had this job before its first report to this server, so the server must have lost its state.
            self.processes.is_restored = True
        is_current = (report.job_id, report.attempt) == (self.job_id, self._run.attempt)
        reported = report.processes if report.job_id == self.job_id else ()
        processes = [
            Process(
                entry.name, entry.exit_status if entry.HasField("exit_status") else None, entry.is_main, entry.error
            )
            for entry in reported
            # A process of an earlier attempt continues if it still runs, and it may be the main one.
            if is_current or not entry.HasField("exit_status")
        ]
        refusal = report.refusal if is_current else ""
        planned = report.planned if is_current else 0
        self.loops.pause_s = answer.pause_s
        # Only the main process's worker returns files, so prefer the one that has some. Next comes the owner's machine.
        preference = 2 if is_current and report.has_main_files else int(report.host == self._owner_host)
        self.processes.report(report.worker, processes, refusal, planned, preference, self.clock())
        self._carry_out_all()
        if (outcome := self.processes.outcome(self._idle_processes())) is not None:
            self.watch.report_failures(outcome)
            if outcome.never_joined:
                self._notify(outcome.reason)
            self.exit_status = outcome.exit_status
            self.feed(Finished(Ending("steps", outcome.reason)) if outcome.is_done else ev.Broken(outcome.reason))
        answer.main = self.processes.main
        if (
            self.loops.open is not None
            and self.processes.clock >= WORKER_DISCOVERY_S
            and (counts := self.processes.planned)
        ):
            answer.further = max(0, math.ceil((self.loops.open.shards - sum(counts)) / len(counts)))
        for process in processes:
            if reason := self.processes.restart.get(process.name):
                answer.restart[process.name] = reason

    def _idle_processes(self) -> list[str]:
        """Return the processes for which the end of the job need not wait."""
        # A self-reporting program cannot report its own death, so treat it as gone once its session has closed.
        is_alone = self.job.script is not None and self.job.script.is_running
        gone = [name for name in self.processes.running() if is_alone and name not in self.sessions]
        return [*self.loops.waiting, *self.loops.present, *gone]

    def _carry_out_all(self, effects: Sequence[Effect] = ()) -> None:
        if self.engine.ended:
            return
        for effect in (*effects, *self.loops.decide()):
            session = self.sessions[effect.process]
            match effect:
                case RefuseProcess():
                    membership.refuse(session, self.job_id, effect.reason)
                case BeginLoop():
                    self._begin_loop(session.join.loop, effect)
                case Admit():
                    self._admit(session, effect)
        self._advance()

    def _begin_loop(self, loop: pb.Loop, begin: BeginLoop) -> None:
        log.info("job %s continues at round %d of loop %d", self.job_id, begin.round, loop.number)
        for name in begin.dropped:
            self.sessions[name].close()
        self._begin_engine(self._loop_job(loop, self.loops.all[loop.number].shards), self.engine.term, begin.round)
        self.state_saver.begin_loop(loop)

    def _admit(self, session: Session, admit: Admit) -> None:
        admission = pb.Admission(is_behind=admit.round < 0, round=max(admit.round, 0), notice=admit.notice)
        admission.is_main = self.processes.tell(session.name)
        admission.takes_over = admit.takes_over
        if admit.state is not None:
            self._loadable_states[session.name] = admit.state
            admission.shards = admit.state.shards
            admission.loads = True
            admission.is_earlier = not admit.state.run.shares_attempt(self._run)
        started = pb.JobStarted(job_id=self.job_id, job_json=self.job.to_json(), admission=admission)
        started.heartbeat_s = self.engine.longest_heartbeat_s
        if admit.is_finished:
            if admission.is_behind:
                self.inbox.put(ev.Left(session.name, "it has to start again", died=False))
            started.admission.is_finished = True
            session.send(encode(pb.TrainResponse(job=started)))
            return
        started.admission.shards = self.job.data.shards
        started.admission.saves = admission.is_main and self.loops.needs_state
        self.inbox.put(membership.introduce(session, self.job, started))
        membership.record_platform(self, session)
        loop = session.join.loop
        traits = Traits(loop.machine, session.join.host == socket.gethostname())
        self.loops.rounds.join(
            session.name, traits, loop.round if loop.HasField("round") else admit.round, self.clock()
        )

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
        if process not in self._loadable_states or self._loadable_states[process].round != round:
            raise NotReady(f"there is no state of round {round} for process {process!r}")
        return self._loadable_states[process]

    def answer_offer(self, offer: pb.SaveStateRequest) -> pb.SaveStateResponse | None:
        """Answer a process that offers its state; None if it has to wait for the main process, see `Loops.offer`."""
        name = offer.caller.process
        self.watch.note_waiting(name, self.clock())
        was_admitted = name in self.engine.workers
        answer = self.loops.offer(_parse_offer(offer))
        if was_admitted and self.loops.open is not None and name in self.loops.open.leaving:
            self.inbox.put(ev.Left(name, "it has reached the end of the loop", died=False))
            self._advance()
        if answer is None:
            return None
        if answer.send and self.loops.needs_state:
            self.loops.rounds.await_processes(self.clock())
        reply = pb.SaveStateResponse(send=answer.send, is_behind=answer.is_behind, is_main=answer.is_main)
        if answer.state is not None and answer.state.digest != offer.digest[:64].hex():
            self._loadable_states[name] = answer.state
            reply.differs = True
        return reply

    def save(self, offer: pb.SaveStateRequest, chunks: Sequence[bytes], checksum: str, took_s: float) -> None:
        """Keep the state that the server has asked for.

        Raises:
            NotReady: if the job has continued without this process meanwhile.
        """
        loop = self.loops.open
        if loop is None or self.loops.upload != _parse_offer(offer) or (offer.is_last and offer.round != loop.round):
            raise NotReady("the job has continued without this process")
        run = loop.run.model_copy(update={"origin": loop.run.origin | dict(offer.origin)})
        state = SavedState(run=run, round=offer.round, is_last=offer.is_last, digest=offer.digest[:64].hex())
        state = state.model_copy(update={"checksum": checksum, "shards": loop.shards})
        self.state_saver.write(state, chunks, took_s)
        self._carry_out_all(self.loops.save(state))

    def end_upload(self, offer: pb.SaveStateRequest) -> None:
        """Stop waiting for a state, whether it has arrived or not."""
        if self.loops.open is not None and self.loops.upload == _parse_offer(offer):
            self.loops.open.upload = None

    @property
    def phase(self) -> str:
        """The phase that clients see."""
        return self.engine.phase

    @property
    def bottleneck(self) -> str:
        """A sentence on what limits the speed; empty if that is not known yet."""
        recent = {name: worker.recent for name, worker in self.engine.workers.items() if worker.shards}
        share = min((seconds.transfer / seconds.total for seconds in recent.values() if seconds.total), default=0.0)
        waits = f"the processes wait for the sum of their gradients for {share:.0%} of the time"
        if len(self.loops.rounds.plan.machines) > 1 and share >= LINK_BOUND_WAIT_SHARE:
            advice = 'join(…, wire="bfloat16") would halve the bytes. ' if self.job.wire.push == "full" else ""
            return f"the links: {waits}. {advice}Larger batches or more local_steps would help"
        if share > 1 / 3:
            return f"adding: {waits}. Larger batches would help"
        return bottleneck(self.job, recent)

    def waits(self, now: float) -> list[pb.Wait]:
        """Describe the shards that hold the job up. Outside its loops, the script waits for none."""
        if self.loops.open is None and any(self.processes.running()):
            return []
        return self.engine.waits(now)

    def snapshot(self) -> Snapshot:
        """Return the job, and how it has ended if it has. `LoopStates` has the rest."""
        state = self.engine.state(self.clock()) if self.engine.ended else None
        if state is not None:
            state = state.model_copy(update={"version": 0})
        return Snapshot(self.job_id, self.submitted, state, submitted_by=self.submitted_by)


def _parse_offer(request: pb.SaveStateRequest) -> Offer:
    return Offer(request.caller.process, request.caller.loop, request.round, request.is_last, request.digest[:64].hex())
