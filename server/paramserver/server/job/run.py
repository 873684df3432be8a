"""A job on this server: the engine decides, the store computes, and `Run` carries out the engine's effects."""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

import numpy as np

from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.server.job import delivery
from paramserver.server.job.data_statistics import CollectedStats, with_warnings
from paramserver.server.job.export import Captured, in_chunks, stream
from paramserver.server.job.first_parameters import receive_parameters
from paramserver.server.job.history import History
from paramserver.server.job.intake import Received, open_slot, receive_push, receive_rows, split_pushes
from paramserver.server.job.timeline import Timeline
from paramserver.server.job.worker_session import Session
from paramserver.server.parameters.noise import Noise
from paramserver.server.parameters.store import Store
from paramserver.server.storage.provenance import Provenance
from paramserver.server.storage.snapshot import Parameters, Snapshot, hash_parameters
from paramserver.server.storage.wal import WriteAheadLog
from paramserver.server.storage.wal_format import Record
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError, ModelError, NotFinite, StateError, TensorError, failure_kind
from paramserver.wire.features import TABLES, needed
from paramserver.wire.job import Job, TrainSection
from paramserver.wire.message_size import MAX_REASON
from paramserver.wire.methods import load_methods
from paramserver.wire.moments import Moments
from paramserver.wire.privacy import derived_key, expected_batch_size
from paramserver.wire.transport.framing import encode

log = logging.getLogger(__name__)


class Run:
    """One job, from its submission onwards. Its parameters stay readable after it ends.

    Everything runs in the server's event loop without awaiting, so no lock is needed. `CoordinatorRun` overrides
    `feed`, `count` and the methods whose result depends on all servers.
    """

    #: Whether to log worker failures. False in the user's own process, where an exception reports them.
    logs_failures = True

    def __init__(self, job_id: str, job: Job, sessions: Mapping[str, Session], clock: Callable[[], float], term: int):
        self.job_id = job_id
        #: The job as submitted; `job` has the current policy.
        self.submitted = job
        #: User and host, as the client stated them; may be empty.
        self.submitted_by = ""
        self.job = job
        #: Seeds the batches and the noise of a private job. It may be stored only in snapshots.
        self.secret = new_secret(job)
        self.engine = Engine(job, term)
        #: None before the first parameters.
        self.store: Store | None = None
        self.stats: pb.DatasetStats | None = None
        self.moments: Moments | None = None
        self.history = History()
        self.timeline = Timeline()
        self._collected = CollectedStats()
        #: Gradients that the engine is deciding on, by shard and step.
        self._received: dict[tuple[int, int], Received] = {}
        self._sessions = sessions
        self._clock = clock
        #: Time of the event that is being handled.
        self._now = clock()
        #: The record of the write-ahead log that is being counted again.
        self._replaying: Record | None = None
        #: None if gradients are not logged.
        self.wal: WriteAheadLog | None = None
        #: Records which gradients made which version; None if that is not recorded.
        self.provenance: Provenance | None = None

    def snapshot(self) -> Snapshot:
        """Copy what a restart needs. Call this only between events, when the engine and the store agree."""
        state, store = self.engine.state(self._clock()), self.store
        train = None if self.job is self.submitted else self.job.train
        bare = Snapshot(
            self.job_id, self.submitted, state, train=train, submitted_by=self.submitted_by, secret=self.secret
        )
        if state is None or store is None:
            return bare
        return replace(
            bare,
            parameters=Parameters.of(store),
            stats=self.stats,
            moments=self.moments,
            history=self.history.columns(state.finished_steps),
            validations=tuple(self.history.validations),
        )

    def restore(self, snapshot: Snapshot) -> None:
        """Continue from a snapshot of this job, before the first worker joins. The run takes over its arrays.

        Raises:
            StateError: if it is the snapshot of another server.
        """
        self.submitted_by, self.secret = snapshot.submitted_by, snapshot.secret
        if snapshot.train is not None:
            self.job = self.submitted.model_copy(update={"train": snapshot.train})
            self.engine = Engine(self.job, self.engine.term)
        if snapshot.engine is None:
            return
        self.engine = Engine.restored(self.job, snapshot.engine, self.engine.term, self._clock())
        self.stats, self.moments = snapshot.stats, snapshot.moments
        if snapshot.parameters is not None:
            self.store = snapshot.parameters.to_store(self.job, 0, self.engine.total_steps, self.engine.version)
            self.history = History.of(snapshot.history or {}, snapshot.validations)

    @property
    def table_rows(self) -> dict[str, int]:
        """Number of rows of each embedding table, by name."""
        return {} if self.store is None or self.store.tables is None else self.store.tables.counts

    @property
    def last_validation(self) -> pb.Validation | None:
        """The last validation; None before the first."""
        return self.history.validations[-1] if self.history.validations else None

    @property
    def best_validation(self) -> pb.Validation | None:
        """The validation with the best score, whose θ is kept; None before the first."""
        return self.history.validation_of(self.engine.validation.state.best_version)

    @property
    def phase(self) -> str:
        """The phase shown to clients. It hides the end of the job while the outcome may still change."""
        return self.engine.phase

    @property
    def is_initialised(self) -> bool:
        """Whether there are parameters."""
        return self.store is not None

    async def until_handled(self) -> None:
        """Wait until every event that was fed is handled."""

    async def capture(self, best: bool = False) -> Captured:
        """Return the current θ, unaffected by later updates; with `best`, the best θ if there is one."""
        assert self.store is not None
        own = self.store.frozen(best and self.engine.validation.state.best_version > 0, is_final=self.engine.ended)
        return Captured(own.version, in_chunks(own.theta), [stream(table) for table in own.tables.values()])

    def feed(self, event: ev.Event) -> None:
        """Let the engine handle an event, and carry out its effects.

        If the server itself fails meanwhile (out of memory, a bug), the job fails too. θ is then no longer sent,
        because it may be partly updated.
        """
        was_over = self.engine.ended
        try:
            self._now = self._clock()
            follow_up = None
            for effect in self.engine.handle(event, self._now):
                # If there are two follow-ups, keep the later one: it belongs to the newer update.
                follow_up = self._carry_out(effect) or follow_up
                if isinstance(follow_up, ev.Broken):
                    # Skip the remaining effects, which may depend on the one that failed.
                    break
            if follow_up is not None:
                self.feed(follow_up)
        except Exception as error:
            for effect in self.engine.handle(self._failure(error, was_over), self._clock()):
                self._carry_out(effect)

    def _failure(self, error: Exception, was_over: bool) -> ev.Event:
        """Return the event that fails the job after an error; `was_over`: the job had ended before the last event."""
        is_done = self.engine.phase == "done" and not was_over
        return (ev.Unusable if is_done else ev.Broken)(log_failure(error, self.engine.version), failure_kind(error))

    def replay(self, record: Record, train: TrainSection) -> None:
        """Replay a gradient from the write-ahead log, under the policy that applied at the time.

        Raises:
            StateError: if the gradient does not belong to this job.
        """
        if train != self.job.train:
            self.feed(ev.PolicyChanged(train))
        hold_logged(self.store, record, len(self.engine.shards))
        self._replaying = record
        self.feed(ev.Replayed(record.header))
        self._replaying = None

    def confirm_end(self) -> None:
        """Check the result of a restored job again: the server may have died before it had checked it."""
        if self.engine.phase == "done" and (event := self._carry_out(ev.End("done", self.engine.reason))):
            self.feed(event)

    def set_policy(self, changes: Mapping[str, str | int]) -> None:
        """Continue under another policy; `changes` are keys of the job's train section.

        Raises:
            JobError: if the job would be invalid. Nothing changes then.
        """
        sections = self.job.model_dump()
        sections["train"] |= changes
        changed = Job.from_dict(sections)
        load_methods(changed)
        self.feed(ev.PolicyChanged(changed.train))

    def welcome(self, session: Session) -> None:
        """Add a worker to the job, or tell it why it gets no work."""
        session.start_job()
        session.wal = self.wal
        join = session.join
        accepts = frozenset(join.accepts) | frozenset(join.pinned) if join.accepts or join.pinned else None
        failure = self._why_unfit(join)
        if failure:
            self._turn_away(session, failure)
        else:
            heartbeat_s = self.engine.longest_heartbeat_s
            started = pb.JobStarted(job_id=self.job_id, job_json=self.job.to_json(), heartbeat_s=heartbeat_s)
            if self.job.privacy is not None:
                started.sampling_key = derived_key(self.secret, "sampling")
            session.send(encode(pb.TrainResponse(job=started)))
        self.feed(ev.Joined(session.name, accepts, frozenset(join.pinned), failure))

    def _why_unfit(self, join: pb.Join) -> str:
        """Return why a worker cannot take part in the job; empty if it can."""
        has_tables = self.store is not None and self.store.tables is not None
        missing = [feature for feature in needed(self.job, has_tables) if feature not in join.features]
        if missing:
            return f"the job needs {', '.join(missing)}, which this worker does not support"
        shards = self.job.data.shards
        accepted = sorted({*join.accepts, *join.pinned})
        if accepted and accepted[0] >= shards:
            found = ", ".join(map(str, accepted))
            return f"the worker takes only shard {found}, but the last shard of the job is {shards - 1}"
        return ""

    def _turn_away(self, session: Session, reason: str) -> None:
        log.warning("worker %s gets no work of job %s: %s", session.name, self.job_id, reason)
        session.is_refused = True
        delivery.send_end(session, self.job_id, "refused", reason)

    def announce_end(self, session: Session) -> None:
        """Tell a worker how the job has ended, once the final θ is durable."""
        if not session.is_refused:
            session.wal = self.wal
            delivery.send_end(session, self.job_id, self.engine.phase, self.engine.reason, durable=True)

    def take(self, session: Session, message: pb.TrainRequest, payload: memoryview) -> None:
        """Handle a message of a worker.

        Raises:
            ParamserverError: if it breaks the protocol so badly that the stream has to end.
        """
        if not session.has_begun:
            # Until the worker pulls for this job, its messages are about the previous job.
            session.has_begun = message.pull.job_id == self.job_id
            if not session.has_begun:
                self.feed(ev.Heartbeat(session.name))
                return
        match message.WhichOneof("kind"):
            case "push":
                self._take_pushes(session, [(message.push, payload)])
            case "pushes":
                self._take_pushes(session, split_pushes(session.name, message.pushes.pushes, payload))
            case "pull":
                session.held = message.pull.held if message.pull.HasField("held") else None
                session.rows.clear()
                self.feed(ev.Pulled(session.name))
            case "pull_rows":
                pull = message.pull_rows
                if refusal := self.engine.check(session.name, pull.shard, pull.term, pull.step):
                    delivery.send_refusal(session, refusal)
                else:
                    self.feed(delivery.send_rows(session, pull, payload, self.store))
            case "push_rows":
                if event := receive_rows(session, message.push_rows, payload, self.engine, self.store):
                    self.feed(event)
            case "slot":
                # A worker frees its memory when it hears that the job is over.
                if not self.engine.ended:
                    open_slot(session, message.slot, self.store)
            case "heartbeat":
                self.add_warnings(message.heartbeat.notes)
                self.feed(ev.Heartbeat(session.name))
            case "scores":
                scores = message.scores
                metrics = tuple((metric.name, metric.value) for metric in scores.metrics)
                name = session.name, scores.shard, scores.term, scores.step
                self.feed(ev.Scored(*name, scores.version, scores.loss, metrics))
            case "shard_stats":
                self._take_shard_stats(session, message.shard_stats, payload)
            case "initial":
                self._take_initial(session, message.initial, payload)
            case "failure":
                reason = message.failure.reason[:MAX_REASON]
                if self.logs_failures:
                    log.warning("worker %s takes no part in job %s: %s", session.name, self.job_id, reason)
                self.feed(ev.Failed(session.name, reason, message.failure.kind[:100]))
            case other:
                raise TensorError(
                    f"worker {session.name} sent {other or 'an empty message'}, which is not allowed here"
                )

    def add_warnings(self, warnings: Sequence[str]) -> None:
        """Add warnings raised by a worker's code to the notes about the data."""
        if warnings and self.stats is not None:
            self.stats = with_warnings(self.stats, warnings)

    def _take_pushes(self, session: Session, pushes: Sequence[tuple[pb.Push, memoryview]]) -> None:
        """Handle the gradients of one message, or a chunk of one."""
        complete = []
        for push, payload in pushes:
            received = receive_push(session, push, payload, self.engine, self.store, self.job)
            if isinstance(received, Received):
                complete.append(received)
            elif received is not None:
                self.feed(received)
        # Only the last push of a message may ask for work.
        if push.pull:
            session.held = push.version
        if complete:
            self.count(complete, push.pull)
        elif push.pull:
            self.feed(ev.Pulled(session.name))

    def count(self, received: Sequence[Received], pull: bool) -> None:
        """Let the engine decide on complete gradients of one worker; with `pull` it asks for work too."""
        for each in received:
            self._received[each.header.shard, each.header.step] = each
        self.feed(ev.Pushed(tuple([each.header for each in received]), pull))
        self._received.clear()

    def _take_shard_stats(self, session: Session, shard_stats: pb.ShardStats, payload: memoryview) -> None:
        refusal = self.engine.check(session.name, shard_stats.shard, shard_stats.term, 0)
        is_expected = self.engine.phase == "statistics" and refusal is None
        self.feed(self._collected.receive(session.name, shard_stats, payload, self.job.data.needs_moments, is_expected))

    def _take_initial(self, session: Session, initial: pb.Initial, payload: memoryview) -> None:
        refusal = self.engine.check(session.name, initial.shard, initial.term, 0)
        if refusal is not None or self.engine.phase != "initialise":
            return
        received = receive_parameters(session, initial, payload, self.job, 0, self.engine.total_steps)
        if not isinstance(received, Store):
            self.feed(received)
            return
        self.store = received
        self.feed(ev.Initialised(session.name, initial.shard, initial.term))
        if received.tables is not None:
            # A worker that declares tables supports them, even if it has not listed the feature.
            session.join.features.append(TABLES)
            # The server learns only here that workers need the feature.
            for other in list(self._sessions.values()):
                if not other.is_refused and (reason := self._why_unfit(other.join)):
                    self._turn_away(other, reason)
                    self.feed(ev.Failed(other.name, reason))

    def _carry_out(self, effect: ev.Effect) -> ev.Event | None:
        """Carry out an effect; return the event that follows from it, if any."""
        match effect:
            case ev.Accept(shard, step):
                assert self.store is not None
                header, blocks, is_lent, rows = self._received.pop((shard, step))
                self.timeline.ended(header.worker, shard, step, self._now)
                self.store.hold(shard, blocks, is_lent, rows)
            case ev.Apply():
                return self._apply(effect)
            case ev.Settle(version):
                assert self.store is not None
                self.store.settle(version)
            case ev.Grant():
                self.timeline.granted(effect, self._now)
                session = self._sessions.get(effect.worker)
                if session is not None:
                    self._send_work(session, effect)
            case ev.Progress():
                self.history.record(effect)
            case ev.Keep(version):
                assert self.store is not None
                self.store.keep_best(version)
            case ev.Validated():
                self.history.validated(effect, self.engine.validation.state.best_version)
            case ev.Refuse():
                self.timeline.ended(effect.worker, effect.shard, effect.step, self._now, lost=True)
                session = self._sessions.get(effect.worker)
                if session is not None:
                    delivery.send_refusal(session, effect)
            case ev.Revoke(worker, shard):
                self.timeline.revoked(worker, shard, self._now)
                session = self._sessions.get(worker)
                if session is not None and session.push is not None and session.push.header.shard == shard:
                    self._discard_push(session)
            case ev.SwitchPolicy(train):
                self._switch_policy(train)
            case ev.CombineStats():
                try:
                    self.stats, self.moments = self._collected.combine(
                        self.job.data.needs_moments, self.job.data.max_categories
                    )
                except DataError as error:
                    return ev.Broken(str(error), failure_kind(error))
                # Send the statistics before any work, so that all workers encode their shards at the same time.
                for name, session in self._sessions.items():
                    if name in self.engine.workers and not self.engine.workers[name].failure:
                        self._describe_data(session)
            case ev.End(status):
                if status == "done" and self._replaying is None:
                    assert self.store is not None
                    if reason := self.store.why_unusable():
                        return ev.Unusable(reason, NotFinite.__name__)
                self.timeline.stopped(self._now)
                for session in self._sessions.values():
                    self.announce_end(session)
        return None

    def _apply(self, update: ev.Apply) -> ev.Event | None:
        """Queue the gradients for the log and apply them. They are acknowledged once they are on disk."""
        assert self.store is not None
        if self.wal is not None:
            self.wal.append(update, self._now - self.engine.train_started, self.store)
        squares = update.squares if self._replaying is None else self._replaying.squares
        norm = self.store.apply(update.version, update.step, update.gradients, squares, self._noise())
        if self.provenance is not None and self.provenance.applied(update):
            self.provenance.hashed(update.version, hash_parameters(self.store))
        for c in update.gradients:
            session = self._sessions.get(c.worker)
            if session is not None and session.join.acknowledge:
                delivery.send_acknowledgement(session, c)
        if outcome := self.store.updater.outcome:
            return ev.SearchEnded(outcome)
        return ev.Measured(norm) if norm is not None and self.job.stop.tolerance else None

    def _noise(self) -> Noise | None:
        if (privacy := self.job.privacy) is None:
            return None
        assert self.stats is not None
        batch_size = expected_batch_size(self.job.data.batch_size, self.stats.rows)
        return Noise(self.secret, privacy.noise * privacy.clip, batch_size)

    def _describe_data(self, session: Session) -> None:
        """Send the statistics of all shards, unless the worker has them."""
        if self.stats is not None and not session.knows_stats:
            session.knows_stats = True
            flat = None if self.moments is None else self.moments.to_flat()
            session.send(encode(pb.TrainResponse(stats=self.stats), flat))

    def _send_work(self, session: Session, grant: ev.Grant) -> None:
        self._describe_data(session)
        store = self.store
        if store is None:
            session.send(encode(delivery.work_message(grant, in_step=False)))
            return
        # With tables, a pull also tells the other servers that earlier rows belong to no push.
        in_step = self.job.server.partitions > 1 and not store.is_volatile and store.tables is None
        delivery.send_parameters(session, store, delivery.work_message(grant, in_step))

    def _switch_policy(self, train: TrainSection) -> None:
        self.job = self.job.model_copy(update={"train": train})
        if self.store is None:
            return
        was_volatile = self.store.is_volatile
        self.store.switch_policy(self.job)
        for session in self._sessions.values():
            # The layout tells a worker how to read θ in shared memory.
            if session.shares_memory and self.store.is_volatile != was_volatile:
                session.knows_layout, session.held = False, None
            self._discard_push(session)

    def _discard_push(self, session: Session) -> None:
        """Discard the push that a worker has begun, and the rest of it when it arrives."""
        if session.push is None:
            return
        header = session.push.header
        session.discarding, session.push = session.push.name, None
        # Without an answer, the worker would count the step as done and mistake its reassignment for a duplicate.
        refusal = self.engine.check_gradient(header)
        if refusal is not None:
            delivery.send_refusal(session, refusal)


def new_secret(job: Job) -> bytes:
    """Return `Run.secret` for a job that starts now."""
    return b"" if job.privacy is None else secrets.token_bytes(32)


def log_failure(error: Exception, version: int) -> str:
    """Log an error that ends the job, and return the reason for clients."""
    log.error("the job cannot continue", exc_info=error)
    if isinstance(error, ModelError):
        # Raised by a user-defined method.
        return str(error)
    return f"the server failed at version {version}: {type(error).__name__}: {error}"


def hold_logged(store: Store | None, record: Record, shards: int) -> None:
    """Hold a gradient of the write-ahead log for its update.

    Raises:
        StateError: if it does not fit the job.
    """
    shard, values = record.header.shard, b"".join(record.values)
    if store is None or not 0 <= shard < shards:
        raise StateError(f"the log holds a gradient of shard {shard}, which the job does not have")
    if len(values) != store.theta.nbytes:
        raise StateError(f"the log holds a gradient of {len(values)} bytes, {store.theta.nbytes} are expected")
    store.replay(shard, np.frombuffer(values, store.layout.dtype))
