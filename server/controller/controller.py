"""The controller of a job: feeds events to the engine, and turns its effects into commands for the partitions."""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Generator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, TypeVar

import numpy as np

from paramserver.server.controller.history import History
from paramserver.server.controller.platforms import Platform, why_unrepeatable, with_platform
from paramserver.server.controller.remote.arrivals import Arrivals, GradientId
from paramserver.server.controller.remote.remote_partition import Answer, RemotePartition, fail
from paramserver.server.controller.statistics.data_statistics import CollectedStats, with_warnings
from paramserver.server.controller.timeline import Timeline
from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.server.engine.times import bottleneck
from paramserver.server.partition import delivery
from paramserver.server.partition.export import Captured, chain_pieces, in_chunks, merge_pieces, stream
from paramserver.server.partition.export import receive_pieces as received_table
from paramserver.server.partition.intake import Received
from paramserver.server.partition.noise import Noise
from paramserver.server.partition.norms import needs_norm, sum_of_squares
from paramserver.server.partition.partition import Partition, log_failure
from paramserver.server.partition.selection import select_current
from paramserver.server.partition.store import Store
from paramserver.server.partition.totals import Totals
from paramserver.server.partition.worker_session import Session
from paramserver.server.storage.snapshot import copy_parameters, restore_store
from paramserver.server.storage.wal import WriteAheadLog
from paramserver.server.storage.wal_format import Record
from paramserver.snapshots.parameters import Frozen
from paramserver.snapshots.snapshot import Snapshot
from paramserver.snapshots.transfer import chunks
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import (
    DataError,
    NotReady,
    ParamserverError,
    ProtocolError,
    Unreachable,
    failure_kind,
)
from paramserver.wire.job.methods import Loader, Methods, resolve
from paramserver.wire.job.privacy import derived_key, expected_batch_size
from paramserver.wire.job.schema import MAX_STEPS, Job, TrainSection
from paramserver.wire.job.states import to_word
from paramserver.wire.limits import STATISTICS_BYTES, TEXT
from paramserver.wire.security.named_keys import ROOT
from paramserver.wire.security.printable import printable
from paramserver.wire.transport.features import TABLES, required_features
from paramserver.wire.transport.framing import encode

log = logging.getLogger(__name__)


T = TypeVar("T")

#: Work that may need answers of remote partitions. It yields each answer that it waits for, and returns a `T`.
Action = Generator[Answer, None, T]

_LACKS_SITES = "the job expects the same data on all: set data.sites to the number of sites, such as sites=2"

#: Capture numbers. They are unique across jobs, so that a late reader never gets the θ of another job.
_captures = itertools.count(1)


class Controller:
    """One job, from its submission onwards. Its parameters stay readable after it ends.

    The controller runs the job's only `Engine`. It turns the workers' messages into events, and the engine's effects
    into answers for workers and commands for the partitions. It calls its own `partition` directly. The `remotes` are
    on other servers, and with one server there are none. A gradient takes this way: `take`, `Partition.take`, `count`,
    `Engine.handle`, `_carry_out`, `Partition.apply`, `send_work`.

    Invariants:
        - The engine hears of a gradient, or of the first parameters, only when all partitions have their parts. A
          worker's pull waits for its earlier pushes, because it would otherwise cancel them.
        - Events are handled one at a time, in order, each with all its effects. So between two events, the engine and
          the own partition are at the same version, and the remotes reach it before they execute the next command.
          Snapshots and copies of θ are taken there, see `between_events`.
        - An event is handled within the call that brings it, unless an answer of a remote partition is missing. Only
          the first parameters, the norm of a gradient and the end of the job need such answers. So no task or await is
          on the path of a push, and a controller without remotes needs no event loop to train.
        - Any error while an event is handled fails the job, with its reason. A lost remote is no such error: the
          controller is abandoned, and `JobManager` makes a new one from a version that all partitions can restore.

    Args:
        start: the state to begin from, whether the job is new or restored. The controller copies its arrays.
        sessions: the workers that are connected to this server, by name.
        clock: returns monotonic seconds.
        term: the last lease term that the server has issued.
        load: loads the user's classes that the job names, now or after a change of policy.
        remotes: the other partitions in order, which must begin from the same version.

    Raises:
        JobError: if a class of the user cannot be loaded.
        StateError: if the snapshot is that of another server.
    """

    def __init__(
        self,
        start: Snapshot,
        sessions: Mapping[str, Session],
        clock: Callable[[], float],
        term: int,
        load: Loader,
        remotes: Sequence[RemotePartition] = (),
    ) -> None:
        self.job_id = start.job_id
        #: The job as submitted; `job` has the current policy.
        self.submitted = start.job
        #: User and host, as the client stated them; may be empty.
        self.submitted_by = start.submitted_by
        #: The key to which the job belongs.
        self.owner = ROOT
        #: Seeds the batches and the noise of a private job. It may be stored only in snapshots.
        self.secret = start.secret
        self.sessions = sessions
        self.clock = clock
        self.remotes = remotes
        self._load = load
        job = start.current_job
        methods = self._methods_of(job)
        state = start.engine
        self.engine = (
            Engine(job, methods, term) if state is None else Engine.restored(job, methods, state, term, clock())
        )
        self.partition = Partition(0, job, methods, sessions)
        if start.parameters is not None:
            self.partition.store = restore_store(start, job, methods, 0, self.engine.total_steps)
        self.stats, self.moments = start.stats, start.moments
        #: Notes from the engine, kept here until `stats` exists.
        self._early_notes = pb.DatasetStats()
        self.history = History.of(start.history, start.validations) if start.history else History()
        self.timeline = Timeline()
        #: Where the job was computed, also before a restart.
        self.platforms: Sequence[Platform] = [Platform(*each) for each in start.platforms]
        self._totals = Totals()
        #: None if gradients are not logged.
        self.wal: WriteAheadLog | None = None
        #: Called whenever an event has been handled.
        self.after_event: Callable[[], None] = lambda: None
        #: Adds a message for the owner to the output of the job.
        self.notify: Callable[[str], None] = lambda _text: None
        #: The exit status of a script that has failed; 0 if it is unknown.
        self.exit_status = 0
        #: Whether to log worker failures. False in the user's own process, where an exception reports them.
        self.logs_failures = True
        #: Why the controller was abandoned; None while it is in use.
        self.lost: ParamserverError | None = None
        self._collected = CollectedStats()
        #: Actions in order. The first may have begun.
        self._actions: deque[Action[None]] = deque()
        #: The first action is running, or waits for `_awaited`.
        self._is_busy = False
        self._awaited: Answer | None = None
        #: Callers of `between_events` that wait for their turn.
        self._callers: set[asyncio.Future[Any]] = set()
        self._arrivals = Arrivals[Received](1 + len(remotes))
        #: Workers whose pull waits until their earlier pushes have arrived everywhere.
        self._pulls: set[str] = set()
        #: The arrival of the first parameters here, while they are missing on the remotes in `_uninitialised`.
        self._initial: ev.Initialised | None = None
        self._uninitialised = {remote.partition for remote in remotes if start.parameters is None}
        self._layouts: set[bytes] = set()
        #: Gradients that the engine is deciding on, by shard and step.
        self._received: dict[tuple[int, int], Received] = {}
        #: Time of the event that is being handled.
        self._now = clock()
        #: The record of the write-ahead log that is being counted again.
        self._replaying: Record | None = None

    def add_to(self, totals: Totals) -> None:
        """Add all further steps, examples and seconds to the totals of a server."""
        self._totals, self.engine.seconds = totals, totals.seconds

    def _methods_of(self, job: Job) -> Methods:
        return resolve(job, self._load)

    @property
    def job(self) -> Job:
        """The job with its current policy."""
        return self.partition.job

    @property
    def store(self) -> Store | None:
        """This server's part of θ; None before the first parameters."""
        return self.partition.store

    @property
    def phase(self) -> str:
        """The phase shown to clients. It hides the end of the job while the partitions still check the result."""
        return "train" if self._awaited is not None and self.engine.phase == "done" else self.engine.phase

    def instruct(self, request: pb.ReportRequest, response: pb.ReportResponse) -> None:
        """Tell a worker what to do with its processes: it must restart one that hangs.

        The request may be about another job or attempt.
        """
        if self.lost is None and (reason := self.engine.why_hanging(request.worker, self.clock())):
            response.restart[request.worker] = reason

    def shows(self, _process: str) -> bool:
        """Return whether the owner sees the output of a process without asking for all of it."""
        return True

    @property
    def total_steps(self) -> int:
        """The number of steps of the job; 0 if it is not known, or there is no limit."""
        return 0 if self.job.train.steps == MAX_STEPS else self.engine.total_steps

    def waits(self, now: float) -> list[pb.Wait]:
        """Describe the shards that hold the job up."""
        return self.engine.waits(now)

    @property
    def bottleneck(self) -> str:
        """A sentence on what limits the speed; empty if that is not known yet."""
        return bottleneck({name: worker.recent for name, worker in self.engine.workers.items() if worker.shards})

    # From messages to events.

    def welcome(self, session: Session) -> None:
        """Add a worker to the job, or tell it why it gets no work."""
        if self.takes_part(session):
            self._start(session)
        else:
            session.drop_tensors()

    def takes_part(self, session: Session) -> bool:
        """Return whether a connection is meant for this job. Programs and scripts take part only in their own."""
        if session.join.program != ("" if self.job.program is None else self.job_id):
            return False
        return not session.join.HasField("loop") and session.key.computes_for(self.owner)

    def _start(self, session: Session, admission: pb.Admission | None = None) -> None:
        session.start_job()
        session.wal = self.wal
        join = session.join
        failure = self._why_unfit(join)
        if failure:
            self._refuse_worker(session, failure)
        else:
            heartbeat_s = self.engine.longest_heartbeat_s
            started = pb.JobStarted(job_id=self.job_id, job_json=self.job.to_json(), heartbeat_s=heartbeat_s)
            if admission is not None:
                started.admission.CopyFrom(admission)
            if self.job.privacy is not None:
                started.sampling_key = derived_key(self.secret, "sampling")
            session.send(encode(pb.TrainResponse(job=started)))
        shards, site = self.job.data.shards, printable(join.site)
        accepts = frozenset([shard for shard in join.accepts if shard < shards] or join.accepts[:1]) or None
        self.feed(ev.Joined(session.name, accepts, site, failure, join.processes, join.bytes_per_s))

    def _why_unfit(self, join: pb.Join) -> str:
        """Return why a worker cannot take part in the job; empty if it can."""
        has_tables = self.store is not None and self.store.tables is not None
        missing = [feature for feature in required_features(self.job, has_tables) if feature not in join.features]
        if missing:
            return f"the job needs {', '.join(missing)}, which this worker does not support"
        shards, sites = self.job.data.shards, self.job.data.sites
        if sites and not join.site:
            return f"the job has sites = {sites}, but this worker has no data of its own: start it with --site DIR"
        if join.site and not sites:
            return f"this worker has its own data (--site), but {_LACKS_SITES}"
        accepted = sorted({*join.accepts})
        if accepted and accepted[0] >= shards:
            listed = ", ".join(map(str, accepted))
            return f"the worker takes only shard {listed}, but the last shard of the job is {shards - 1}"
        return ""

    def _refuse_worker(self, session: Session, reason: str) -> None:
        log.warning("worker %s gets no work of job %s: %s", session.name, self.job_id, reason)
        session.is_refused = True
        delivery.send_end(session, self.job_id, "refused", reason)

    def take(self, session: Session, message: pb.TrainRequest, payload: memoryview) -> None:
        """Handle a message of a worker. Those about tensors go to the partition.

        Raises:
            ParamserverError: if it breaks the protocol so badly that the stream has to end.
        """
        if not session.has_begun:
            # Until the worker pulls for this job, its messages are about the previous job.
            session.has_begun = message.pull.job_id == self.job_id
            if not session.has_begun:
                self.feed(ev.Heartbeat(session.name))
                return
        match kind := message.WhichOneof("kind"):
            case "pull":
                session.held = message.pull.held if message.pull.HasField("held") else None
                session.computing_s = message.pull.computing_s
                session.rows.clear()
                if exact := message.pull.site.exact:
                    self.feed(ev.Identified(session.name, exact, message.pull.site.unordered))
                self.feed(ev.Pulled(session.name))
            case "heartbeat":
                self.add_warnings(message.heartbeat.notes)
                if message.heartbeat.HasField("platform"):
                    self._add_platform(session, message.heartbeat.platform)
                if message.heartbeat.begins:
                    session.began_at = self.clock()
                self.feed(ev.Heartbeat(session.name))
            case "scores":
                scores = message.scores
                metrics = tuple((metric.name, metric.value) for metric in scores.metrics)
                name = session.name, scores.shard, scores.term, scores.step
                validation = scores.validation if scores.HasField("validation") else None
                test = scores.test if scores.HasField("test") else None
                self.feed(ev.Scored(*name, scores.version, scores.loss, metrics, validation, test))
            case "shard_stats":
                self._take_shard_stats(session, message.shard_stats, payload)
            case "failure":
                reason = message.failure.reason[:TEXT]
                if self.logs_failures:
                    log.warning("worker %s takes no part in job %s: %s", session.name, self.job_id, reason)
                self.feed(ev.Failed(session.name, reason, to_word(pb.FailureKind, message.failure.kind)))
            case _:
                self.partition.take(session, kind, message, payload, self)

    def add_warnings(self, warnings: Sequence[str]) -> None:
        """Add warnings raised by a worker's code to the notes about the data."""
        if warnings and self.stats is not None:
            self.stats = with_warnings(self.stats, warnings)

    def _add_platform(self, session: Session, reported: pb.Platform) -> None:
        session.join.platform.CopyFrom(reported)
        before, self.platforms = self.platforms, with_platform(self.platforms, Platform.of(reported, session.name))
        if len(before) == 1 < len(self.platforms) and self.logs_failures and self.unrepeatable:
            log.warning("job %s: %s", self.job_id, self.unrepeatable)

    @property
    def unrepeatable(self) -> str:
        """See `why_unrepeatable`."""
        return why_unrepeatable(self.platforms, self.job)

    def _take_shard_stats(self, session: Session, shard_stats: pb.ShardStats, payload: memoryview) -> None:
        refusal = self.engine.check(session.name, shard_stats.shard, shard_stats.term, 0)
        is_expected = self.engine.phase == "statistics" and refusal is None
        nbytes, shards = shard_stats.ByteSize() + payload.nbytes, self.job.data.shards
        if is_expected and nbytes * shards > STATISTICS_BYTES:
            reason = f"the statistics of a shard take {nbytes:,} bytes, which is too much for shards = {shards}"
            self.feed(ev.Broken(f"{reason}: use at most shards={STATISTICS_BYTES // nbytes}", "job"))
            return
        self.feed(self._collected.receive(session.name, shard_stats, payload, self.job.data.needs_moments, is_expected))

    def take_gradients(self, session: Session, received: Sequence[Received], last: pb.Push) -> None:
        """Handle the gradients that a message has completed, see `Owner`."""
        if last.pull:
            session.held, session.computing_s = last.version, last.computing_s
        self.count(session.name, received, last.pull)

    def count(self, worker: str, received: Sequence[Received], pull: bool) -> None:
        """Let the engine decide on a worker's gradients once all partitions have them; with `pull` it asks for work."""
        complete = []
        for each in received:
            header = each.header
            if self._arrivals.arrived(header, each) is not None:
                complete.append(each)
            elif self._arrivals.is_here(GradientId.of(header)) and self.engine.check_gradient(header) is not None:
                self._forget(header.shard, header.term, header.step)
                self._do(self._refuse(header))
        if pull and self._waits_for(worker):
            self._pulls.add(worker)
            pull = False
        if complete:
            self._do(self._decide(complete, pull))
            if self._pulls:
                self._release_pulls()
        elif pull:
            self.feed(ev.Pulled(worker))

    def take_report(self, remote: RemotePartition, report: pb.FollowResponse) -> None:
        """Handle what a remote partition has taken in, or its failure.

        Raises:
            ProtocolError: if the kind of report is not allowed.
        """
        match report.WhichOneof("kind"):
            case "held":
                self._take_held(remote, report.held)
            case "logged":
                # There is no log while the servers roll back to an earlier version.
                if self.wal is not None:
                    self.wal.reported(remote.partition, report.logged.safe, report.logged.error)
            case "initialised":
                self._uninitialised.discard(remote.partition)
                self._layouts.add(report.initialised.layout_digest)
                self._start_if_initialised()
            case "bad":
                bad = report.bad
                if bad.shard < len(self.engine.shards):
                    self._forget(bad.shard, self.engine.shards[bad.shard].term, bad.step)
                self.feed(ev.Misbehaved(bad.worker, bad.shard, bad.step, f"{remote.name}: {bad.reason}"))
            case "broken":
                # The result of a job that is done has its own check, see `_end`.
                if self.engine.phase != "done":
                    if self.store is not None:
                        self.store.is_whole = False
                    self.feed(ev.Unusable(f"{remote.name}: {report.broken.reason}"))
            case other:
                raise ProtocolError(f"{remote.name} sent {other or 'an empty report'}, which is not allowed here")

    def _take_held(self, remote: RemotePartition, held: pb.Held) -> None:
        shards, terms = self.engine.shards, [held.term, *held.rest_terms]
        if any(
            term > each.term for term, each in zip(terms, shards[held.shard : held.shard + len(terms)], strict=False)
        ):
            # From now on, that server refuses the true holder of the shard.
            self.feed(
                ev.Broken(f"{remote.name}: a worker used a lease that it was never granted. Remove it and resume")
            )
        name = GradientId(held.shard, held.term, held.step, held.version, len(held.rest_terms))
        if held.shard >= len(shards) or held.term != shards[held.shard].term:
            return
        # Ignore a gradient that was refused here, for example because its round closed without it.
        is_stale = 0 < self.engine.policy.max_delay < self.engine.version - held.version
        is_late = is_stale or held.step < self.engine.clocks[held.shard]
        is_needed = not is_late or self._arrivals.is_here(name)
        if is_needed and (complete := self._arrivals.reported(name, remote.partition)):
            self._do(self._decide([complete], pull=False))
            self._release_pulls()

    def set_policy(self, changes: Mapping[str, str | int]) -> None:
        """Continue under another policy; `changes` are keys of the job's train section.

        Raises:
            JobError: if the job would be invalid. Nothing changes then.
        """
        sections = self.job.model_dump()
        sections["train"] |= changes
        self._change_policy(Job.from_dict(sections))

    def _change_policy(self, job: Job) -> None:
        self.feed(ev.PolicyChanged(job.train, self._methods_of(job)))

    def feed(self, event: ev.Event) -> None:
        """Let the engine handle an event when its turn has come. Complete gradients go to `count` instead."""
        match event:
            case ev.Pulled(worker) if self._waits_for(worker):
                self._pulls.add(worker)
            case ev.Pulled(worker):
                self._do(self._handle(ev.Pulled(worker, self._timing(worker))))
            case ev.Pushed((header,)):
                self._do(self._refuse(header))
            case ev.Initialised():
                self._initial = event
                self._start_if_initialised()
                self._require_tables(event.worker)
            case ev.Left(worker):
                # A worker that rejoins under the same name will pull again.
                self._pulls.discard(worker)
                self._do(self._worker_left(event))
            case ev.Joined():
                self._do(self._worker_joined(event))
            case ev.Tick():
                self._do(self._tick())
            case _:
                self._do(self._handle(event))

    def _worker_joined(self, event: ev.Joined) -> Action[None]:
        yield from self._handle(event)
        self.timeline.alive(event.worker, self._now)

    def _worker_left(self, event: ev.Left) -> Action[None]:
        took_part = event.worker in self.engine.workers and not self.engine.ended
        yield from self._handle(event)
        if event.died and took_part:
            self.timeline.died(event.worker, self._now)

    def _tick(self) -> Action[None]:
        """Let the engine check its deadlines, and log the workers whose leases expire."""
        # A worker that was refused sends no heartbeats, and has not died.
        alive = [(name, worker) for name, worker in self.engine.workers.items() if worker.alive and not worker.failure]
        yield from self._handle(ev.Tick())
        joins = [session.join for session in self.sessions.values() if self.takes_part(session)]
        if self.engine.phase == "statistics" and not self.job.data.sites and joins and all(each.site for each in joins):
            # Waiting for other workers would only block the queue.
            yield from self._handle(ev.Broken(f"all workers have their own data (--site), but {_LACKS_SITES}", "job"))
        for name, worker in alive:
            if worker.alive:
                self.timeline.alive(name, self._now)
                continue
            self.timeline.died(name, self._now)
            if (session := self.sessions.get(name)) and session.presence is not None:
                session.presence.fell_silent(self._now - worker.last_seen)

    def _decide(self, complete: Sequence[Received], pull: bool) -> Action[None]:
        """Let the engine decide on gradients that all partitions have."""
        headers = []
        for each in complete:
            headers.append(header := each.header)
            self._received[header.shard, header.step] = each
        yield from self._handle(ev.Pushed(tuple(headers), pull, self._timing(header.worker)))
        self._received.clear()
        for header in headers:
            self._arrivals.decided(header)

    def _timing(self, worker: str) -> ev.Timing | None:
        session = self.sessions.get(worker)
        return None if session is None else ev.Timing(session.computing_s, session.began_at)

    def _refuse(self, c: ev.GradientHeader) -> Action[None]:
        """Refuse a gradient before it is complete."""
        if self.engine.check_gradient(c) is not None:
            yield from self._handle(ev.Pushed((c,)))
        else:
            reason = f"step {c.step} of shard {c.shard} came before it was expected: compute it again"
            self._send_refusal(ev.Refuse(c.worker, c.shard, c.step, ev.Code.STALE, reason))

    def _start_if_initialised(self) -> None:
        if self._initial is not None and not self._uninitialised:
            event, self._initial = self._initial, None
            if self.store is not None and any(each not in (b"", self.store.layout_digest) for each in self._layouts):
                self.store.is_whole = False
                self.feed(ev.Broken("the servers have received different models: give all workers the same", "model"))
            self._do(self._handle(event))
            self._release_pulls(event.worker)

    def _require_tables(self, worker: str) -> None:
        """Turn away the workers that do not support tables, if the first parameters of `worker` have some."""
        if self.store is None or self.store.tables is None:
            return
        # A worker that declares tables supports them, even if it has not listed the feature.
        self.sessions[worker].join.features.append(TABLES)
        for other in list(self.sessions.values()):
            if self.takes_part(other) and not other.is_refused and (reason := self._why_unfit(other.join)):
                self._refuse_worker(other, reason)
                self.feed(ev.Failed(other.name, reason))

    def _waits_for(self, worker: str) -> bool:
        """Return whether something that a worker has sent has arrived here and not yet everywhere."""
        return self._arrivals.is_waited_for(worker) or (self._initial is not None and self._initial.worker == worker)

    def _release_pulls(self, *workers: str) -> None:
        """Handle the waiting pulls of `workers`, and of all workers whose pushes have arrived everywhere."""
        # With many workers, checking all waiting pulls would take longer than the rest of the round.
        for worker in sorted(self._pulls & {*workers, *self._arrivals.take_released()}):
            if worker in self._pulls and not self._waits_for(worker):
                self._pulls.discard(worker)
                self.feed(ev.Pulled(worker))

    def _forget(self, shard: int, term: int, step: int | None = None) -> None:
        """Stop waiting for a shard's gradients with lease terms up to `term`; with `step`, only for that step."""
        self._arrivals.forget(shard, term, step)
        self._release_pulls()

    # The order of events.

    def _do(self, action: Action[None]) -> None:
        """Run an action after those before it."""
        if self.lost is None:
            self._actions.append(action)
            if not self._is_busy:
                self._proceed()

    def _proceed(self) -> None:
        """Run actions until one has to wait for an answer."""
        self._is_busy, self._awaited = True, None
        try:
            while self._actions and self.lost is None:
                self._awaited = next(self._actions[0], None)
                if self._awaited is not None:
                    self._awaited.add_done_callback(self._answered)
                    return
                self._actions.popleft()
                self.after_event()
        finally:
            self._is_busy = self._awaited is not None

    def _answered(self, answer: Answer) -> None:
        if self.lost is not None:
            return
        if (error := answer.exception()) is None:
            self._proceed()
        else:
            self.abandon(Unreachable(str(error)))

    def between_events(self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Call a function once every event so far is handled, which is usually at once.

        Returns:
            A future for its result. It fails with `lost` if the controller is abandoned first.
        """
        done: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        def call() -> Action[None]:
            yield from ()
            if done.done():
                # The caller was cancelled.
                return
            try:
                result = function()
            except Exception as error:
                fail(done, error)
            else:
                if not done.done():
                    done.set_result(result)

        if self.lost is not None:
            fail(done, self.lost)
        self._callers.add(done)
        done.add_done_callback(self._callers.discard)
        self._do(call())
        return done

    async def until_handled(self) -> None:
        """Wait until every event so far is handled.

        Raises:
            ParamserverError: if the controller is abandoned first.
        """
        await self.between_events(lambda: None)

    def abandon(self, error: ParamserverError) -> None:
        """Handle no more events, because the remotes are lost, and fail every waiting caller with this error."""
        self.lost = error
        for caller in self._callers:
            fail(caller, error)

    async def release_remotes(self) -> None:
        """Send no more commands, because the next job needs the remote partitions.

        Raises:
            ParamserverError: if one of them is lost.
        """
        if self.remotes:
            released = NotReady(f"job {self.job_id} has made room for the next one")
            with suppress(NotReady):
                await self.between_events(lambda: self.abandon(released))

    @property
    def is_given_up(self) -> bool:
        """Whether the job cannot continue even when all servers are back."""
        return isinstance(self.lost, NotReady)

    def check_remotes(self) -> None:
        """Check that no remote partition is lost.

        Raises:
            ParamserverError: if one is. All servers then roll back to a common version.
        """
        if self.lost is not None:
            raise self.lost
        for remote in self.remotes:
            if remote.broken.done():
                remote.broken.result()

    # From effects to commands and answers.

    def _handle(self, event: ev.Event | None) -> Action[None]:
        """Let the engine handle an event and any that follows from it, and carry out their effects.

        If the server itself fails meanwhile (out of memory, a bug, a user's method), the job fails too. θ is then no
        longer sent, because it may be partly updated.
        """
        while event is not None:
            self._now, was_over = self.clock(), self.engine.ended
            follow_up: ev.Event | None = None
            try:
                for effect in self.engine.handle(event, self._now):
                    # If there are two follow-ups, keep the later one: it belongs to the newer update.
                    follow_up = (yield from self._carry_out(effect)) or follow_up
                    if isinstance(follow_up, ev.Broken):
                        # Skip the remaining effects, which may depend on the one that failed.
                        break
            except Exception as error:
                is_done = self.engine.phase == "done" and not was_over
                reason = log_failure(error, self.engine.version)
                follow_up = (ev.Unusable if is_done else ev.Broken)(reason, failure_kind(error))
            event = follow_up

    def _carry_out(self, effect: ev.Effect) -> Action[ev.Event | None]:
        """Carry out an effect; return the event that follows from it, if any."""
        match effect:
            case ev.Accept():
                received = self._received.pop(effect)
                c = received.header
                self.timeline.ended(c.worker, c.shard, c.step, self._now, count=1 + len(c.rest))
                self.partition.hold(received)
            case ev.Apply():
                if self._replaying is not None:
                    effect = effect._replace(squares=self._replaying.squares)
                elif self.remotes and needs_norm(self.job):
                    # A partition with all of θ finds the norm itself, while it applies the update.
                    effect = effect._replace(squares=(yield from self._sum_of_squares(effect)))
                return self._apply(effect)
            case ev.Grant():
                self.timeline.granted(effect, self._now)
                session = self.sessions.get(effect.worker)
                if session is not None and not (session.takes_directly and session.takes_directly(effect)):
                    self.send_work(session, effect)
            case ev.Progress():
                self.history.record(effect)
                self._totals.steps += 1
            case ev.Settle(version):
                # A search keeps all of θ on this server, see `partition_layouts`.
                assert self.store is not None
                self.store.settle(version)
            case ev.Keep():
                for partition in self._partitions:
                    partition.keep_best(effect)
            case ev.Validated():
                self.history.validated(effect, self.engine.validation.state.best_version)
            case ev.Refuse():
                self._send_refusal(effect)
            case ev.Revoke():
                self._revoke(effect)
            case ev.Dealt(reason):
                log.info("shards move to faster workers: %s", reason)
            case ev.Bar(worker, reason):
                if (session := self.sessions.get(worker)) is not None:
                    self._refuse_worker(session, reason)
            case ev.Warn(text) if self.stats is None:
                self._early_notes = with_warnings(self._early_notes, [text], str)
            case ev.Warn(text) if self.stats is not None:
                # Compare digits too: site names often differ only in them.
                self.stats = with_warnings(self.stats, [text], str)
            case ev.SwitchPolicy(train):
                for partition in self._partitions:
                    partition.switch_policy(train)
                for session in self.sessions.values():
                    self._discard_push(session)
                if self.wal is not None:
                    # A segment of the log has one policy. The snapshot that follows the switch begins the next.
                    self.wal.pause()
            case ev.CombineStats():
                return (yield from self._combine_stats())
            case ev.SkipStats():
                yield from [remote.prepare(self.engine.total_steps) for remote in self.remotes]
            case ev.End():
                return (yield from self._end(effect))
        return None

    @property
    def _partitions(self) -> list[RemotePartition | Partition]:
        """All partitions. The own one comes last, so that the others work at the same time."""
        return [*self.remotes, self.partition]

    def _sum_of_squares(self, update: ev.Apply) -> Action[float]:
        """Return the squared norm of an update's gradient over all partitions, with the bits of a single one."""
        assert self.store is not None
        answers = [remote.measure(update) for remote in self.remotes]
        own, rows = self.partition.measure(update)
        yield from answers
        parts = [own]
        for remote, answer in zip(self.remotes, answers, strict=True):
            sums = answer.result().sums
            if sums.fault:
                raise RuntimeError(f"{remote.name}: {sums.fault}")
            parts.append(np.frombuffer(sums.values, own.dtype))
            rows += sums.rows
        return sum_of_squares(self.store.layout, parts, rows, self.store.updater.averaged)

    def _apply(self, update: ev.Apply) -> ev.Event | None:
        """Queue the gradients for the log and apply them. They are acknowledged once they are on disk."""
        store = self.partition.store
        assert store is not None
        for remote in self.remotes:
            remote.apply(update)
        if self.wal is not None:
            self.wal.append(update, self._now - self.engine.train_started, store)
        norm = self.partition.apply(update, self._noise())
        self._totals.examples += sum(c.samples for c in ev.addends(update.gradients))
        for c in update.gradients:
            session = self.sessions.get(c.worker)
            if session is not None and session.join.acknowledge:
                for each in (c, *c.rest):
                    delivery.send_acknowledgement(session, each)
        if outcome := store.updater.outcome:
            return ev.SearchEnded(outcome)
        return ev.Measured(norm) if norm is not None and self.job.stop.tolerance else None

    def _noise(self) -> Noise | None:
        if (privacy := self.partition.job.privacy) is None:
            return None
        assert self.stats is not None
        batch_size = expected_batch_size(self.job.data.batch_size, self.stats.rows)
        return Noise(self.secret, privacy.noise * privacy.clip, batch_size)

    def _combine_stats(self) -> Action[ev.Broken | None]:
        data, sites = self.job.data, [site.name for site in self.engine.sites.chosen]
        try:
            self.stats, self.moments = self._collected.combine(data.needs_moments, data.max_categories, sites)
        except DataError as error:
            return ev.Broken(str(error), failure_kind(error))
        self.stats = with_warnings(self.stats, self._early_notes.notes, str)
        # Send the statistics before any work, so that all workers encode their shards at the same time.
        for name, session in self.sessions.items():
            if name in self.engine.workers and not self.engine.workers[name].failure:
                self._describe_data(session)
        yield from [remote.prepare(self.engine.total_steps) for remote in self.remotes]
        return None

    def _end(self, end: ev.End) -> Action[ev.Unusable | None]:
        """Announce the end of the job, unless it is done and a partition finds its part of the result unusable."""
        if end.status == "done" and self._replaying is None and self.store is not None:
            answers = [remote.why_unusable() for remote in self.remotes]
            faults = [self.partition.why_unusable()]
            yield from answers
            faults += [answer.result().checked.fault for answer in answers]
            if any(faults):
                return ev.Unusable(next(filter(None, faults)), "not_finite")
        for remote in self.remotes:
            remote.end(end.reason)
        self.timeline.stopped(self._now)
        for session in self.sessions.values():
            self.announce_end(session)
        return None

    def announce_end(self, session: Session) -> None:
        """Tell a worker how the job has ended, once the final θ is durable."""
        if self.takes_part(session) and not session.is_refused:
            session.wal = self.wal
            delivery.send_end(session, self.job_id, self.engine.phase, self.engine.reason, durable=True)

    def send_work(self, session: Session, grant: ev.Grant) -> None:
        """Send a worker its assignments, with this server's part of θ."""
        self._describe_data(session)
        store = self.partition.store
        if store is None:
            session.send(encode(delivery.work_message(grant, in_step=False)))
            return
        # With tables, a pull also tells the other servers that earlier rows belong to no push.
        in_step = bool(self.remotes) and not store.is_volatile and store.tables is None
        delivery.send_parameters(session, store, delivery.work_message(grant, in_step))

    def _describe_data(self, session: Session) -> None:
        """Send the statistics of all shards, unless the worker has them."""
        if self.stats is not None and not session.knows_stats:
            session.knows_stats = True
            flat = None if self.moments is None else self.moments.to_flat()
            session.send(encode(pb.TrainResponse(stats=self.stats), flat))

    def _send_refusal(self, refusal: ev.Refuse) -> None:
        self.timeline.ended(refusal.worker, refusal.shard, refusal.step, self._now, lost=True)
        if (session := self.sessions.get(refusal.worker)) is not None:
            delivery.send_refusal(session, refusal)

    def _revoke(self, revoke: ev.Revoke) -> None:
        worker, shard, term, _ = revoke
        self.timeline.revoked(worker, shard, self._now)
        if self._initial is not None and (self._initial.shard, self._initial.term) == (shard, term):
            # The remotes may never get their part of these parameters.
            self._initial = None
            self._release_pulls(worker)
        self._forget(shard, term)
        session = self.sessions.get(worker)
        if session is not None and session.push is not None and session.push.header.shard == shard:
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

    # Recovery.

    def snapshot(self, is_brief: bool = False) -> Snapshot:
        """Copy what this server needs for a restart. Call this only between events.

        Pass `is_brief` if the snapshot is not used after the next event, which saves copying θ.
        """
        state, store = self.engine.state(self.clock()), self.store
        train = None if self.job is self.submitted else self.job.train
        bare = Snapshot(
            self.job_id, self.submitted, state, train=train, submitted_by=self.submitted_by, secret=self.secret
        )
        if state is None or store is None:
            return bare
        return replace(
            bare,
            parameters=copy_parameters(store, is_still=is_brief or self.engine.ended),
            stats=self.stats,
            moments=self.moments,
            history=self.history.columns(state.finished_steps),
            validations=tuple(self.history.validations),
            platforms=self.platforms,
        )

    def replay(self, record: Record, train: TrainSection) -> None:
        """Replay a gradient from the write-ahead log, under the policy that applied at the time.

        The controller must have no remotes: each of them replays its own log.

        Raises:
            StateError: if the gradient does not belong to this job.
        """
        if train != self.job.train:
            self._change_policy(self.job.model_copy(update={"train": train}))
        self.partition.hold_logged(record.header.shard, record.values)
        self._replaying = record
        self.feed(ev.Replayed(record.header))
        self._replaying = None

    def confirm_end(self) -> None:
        """Check the result of a restored job again: the server may have died before it had checked it."""

        def confirm() -> Action[None]:
            yield from self._handle((yield from self._end(ev.End("done", self.engine.reason))))

        if self.engine.phase == "done":
            self._do(confirm())

    # What clients read.

    async def capture(self, best: bool = False, selection: pb.Selection | None = None) -> Captured:
        """Return the current θ of all partitions, unaffected by later updates; with `best`, the best θ if there is one.

        With a `selection`, return only that part of the current θ.

        Raises:
            NotReady: if there are no parameters, or they may be incomplete.
        """
        number = next(_captures)

        def copy() -> tuple[pb.Layout, Frozen]:
            if self.store is None or self._uninitialised:
                raise NotReady("the parameters are not initialised yet")
            if not self.store.is_whole:
                raise NotReady(f"the job has failed, and its parameters may be incomplete: {self.engine.reason}")
            is_best = best and self.engine.validation.state.best_version > 0
            for remote in self.remotes:
                remote.send(pb.FollowRequest(capture=pb.Capture(number=number, best=is_best, selection=selection)))
            if selection is not None:
                return self.store.describe(memory=None), select_current(self.store, selection)
            return self.store.describe(memory=None), self.store.frozen(is_best, is_final=self.engine.ended)

        layout, own = await self.between_events(copy)
        # All parts are requested at once, since followers keep copies only for a while.
        theta = chain_pieces([in_chunks(own.theta), *(remote.read_vector(number) for remote in self.remotes)])
        tables = []
        for table, contents in enumerate(own.tables.values()):
            theirs = [received_table(remote.read(number, table), contents) for remote in self.remotes]
            tables.append(merge_pieces([stream(contents), *theirs]))
        if self.wal is not None:
            await self.wal.until_durable()
        return Captured(own.version, layout, theta, tables)

    async def snapshot_chunks(self) -> AsyncIterator[pb.SnapshotChunk]:
        """Stream snapshots of the current state, one for each partition. Later updates do not affect them.

        Raises:
            NotReady: if the job has no parameters yet, or has failed.
        """
        number = next(_captures)

        def take() -> Snapshot:
            own = self.snapshot()
            if own.parameters is None:
                raise NotReady(f"the job is in its {self.engine.phase} phase: there is nothing to copy")
            for remote in self.remotes:
                remote.send(pb.FollowRequest(capture=pb.Capture(number=number, snapshot=True)))
            return own

        own = await self.between_events(take)
        if self.wal is not None:
            await self.wal.until_durable()
        # All parts are requested at once, since followers keep copies only for a while.
        others = [remote.read(number) for remote in self.remotes]
        for chunk in chunks(own, 0):
            yield chunk
        for replies in others:
            async for reply in replies:
                yield reply.chunk

    @property
    def snapshot_bytes(self) -> int:
        """An estimate of the size of a snapshot, summed over all servers; 0 before the first parameters."""
        if (store := self.store) is None:
            return 0
        own = store.theta.nbytes + sum(array.nbytes for array in store.updater.state)
        vectors = own / store.theta.nbytes if store.theta.size else 1
        vectors += (store.best is not None) + (store.former_best is not None)
        tables = {} if store.tables is None else store.tables.tables
        rows = self.table_rows
        elements = store.layout.whole.size + sum(rows[name] * table.dim for name, table in tables.items())
        return int(vectors * elements * store.theta.itemsize) + 8 * sum(rows.values()) + self.history.nbytes

    @property
    def table_rows(self) -> dict[str, int]:
        """Number of rows of each embedding table, by name. The counts of remotes date from their last beat."""
        rows = Counter({} if self.store is None or self.store.tables is None else self.store.tables.counts)
        for remote in self.remotes:
            rows.update(dict(zip(rows, remote.beat.table_rows, strict=False)))
        return dict(rows)

    @property
    def removed_rows(self) -> int:
        """Number of rows that were removed from embedding tables so far, see `table_rows`."""
        own = 0 if self.store is None or self.store.tables is None else self.store.tables.removed
        return own + sum(remote.beat.removed_rows for remote in self.remotes)

    @property
    def last_validation(self) -> pb.Validation | None:
        """The last validation; None before the first."""
        return self.history.validations[-1] if self.history.validations else None

    @property
    def best_validation(self) -> pb.Validation | None:
        """The validation with the best score, whose θ is kept; None before the first."""
        return self.history.validation_of(self.engine.validation.state.best_version)
