"""A worker's conversation with its servers, which docs/wire-format.md specifies."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator, Sequence

import numpy as np

from paramserver.models.loading.access import NO_CODE, Access
from paramserver.models.loading.error_text import describe_error, exception_to_log, redact_errors
from paramserver.system.linux.malloc import release_free_memory
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import (
    ModelError,
    ParamserverError,
    PeerGone,
    ProtocolError,
    RequestError,
    failure_kind,
)
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import enum_name, to_enum
from paramserver.wire.limits import MAX_TEXT_CHARS
from paramserver.wire.progress import observing
from paramserver.wire.statistics.moments import Moments
from paramserver.wire.statistics.notes import site_note
from paramserver.worker import user_warnings
from paramserver.worker.compute import GradientComputation, exit_as_model_error
from paramserver.worker.exchange.exchange import Exchange
from paramserver.worker.exchange.link import Link
from paramserver.worker.exchange.server import WorkAbandoned
from paramserver.worker.exchange.servers import Servers
from paramserver.worker.exchange.stream import Stream
from paramserver.worker.heartbeats import Heartbeats
from paramserver.worker.identity import LastWork, WorkerIdentity
from paramserver.worker.reports import SCORING_KINDS, Reporter, scored_splits, send_warnings
from paramserver.worker.runner import Compute, Runner, Stopwatch
from paramserver.worker.training_loop import CONNECTION_ERRORS, Turn, train

log = logging.getLogger(__name__)


class WorkerSession:
    """Does what the servers assign, over any number of connections and jobs.

    Each server holds a range of θ, and the first one also hands out the work. The session joins two halves that do not
    know each other: an `Exchange` moves θ and gradients, and a `GradientComputation` has the model and the data.

    `follow` runs the loop in training_loop.py. The session provides that loop's pull, and handles all other messages
    while the pull waits.

    Invariants:

    - The worker decides nothing, and keeps nothing that training needs except the residuals of a compressor. After a
      broken stream it joins again and computes what it is then assigned, so it may be killed at any time.
    - θ is complete before any assignment begins, and does not change until the last one is done.
    - An assignment that arrives twice is computed once, unless the server has refused the first gradient.
    - A faulty job never ends the process: the server is told, and the worker waits for the next job.

    Args:
        identity: the worker's name and abilities.
        access: the code and the data that the job may use.
        compute: replaces the model's own gradient.
        on_end: called once for every job that has ended, or that this worker cannot do.
        transport: `auto` shares memory with servers on this machine, and else sends tensors in messages; `stream`
            always sends messages; `shm` raises an error if memory cannot be shared. Messages use a data channel if
            possible, except with `grpc`.
        runner: runs the user's code; by default in one thread.
    """

    #: False if failures and warnings reach the user by another route than the log.
    logs_failures = True

    #: Sent when the worker is cancelled.
    leave = pb.Leave(reason="it was stopped")

    #: The servers of the current connection. `follow` sets them.
    servers: Servers

    def __init__(
        self,
        identity: WorkerIdentity,
        access: Access = NO_CODE,
        compute: Compute | None = None,
        on_end: Callable[[pb.JobEnded], None] = lambda _ended: None,
        transport: str = "auto",
        runner: Runner | None = None,
    ) -> None:
        self._identity = identity
        self._access = access
        self._on_end = on_end
        self._transport = transport
        self.runner = runner or Runner()
        self._compute = compute or self.runner.gradient

        #: True once the first server has welcomed the worker on the current stream.
        self.joined = False
        self.link = Link()
        #: None until the first server describes θ on the current stream.
        self._exchange: Exchange | None = None

        #: The current job; empty when the worker knows that it has ended.
        self._job_id = ""
        self._last_work = LastWork()
        #: None if there is no job, or if its setup failed.
        self._computation: GradientComputation | None = None
        #: Why this worker cannot do the job. The server is told when it assigns work.
        self._deferred_error: Exception | None = None
        #: The last job for which `on_end` was called, unless it has started again.
        self._last_reported_job_id = ""
        #: The last assigned step of each shard in memory; with `train.weighted`, the version of that work.
        self._last_steps: dict[int, int] = {}

    async def attach(self, streams: Sequence[Stream]) -> None:
        """Watch new streams for transfers, and measure the speed of the link."""
        await self.link.attach(streams)

    async def follow(self, *streams: Stream) -> None:
        """Join the servers, one for each stream, and work until the first one ends its stream.

        Raises:
            grpc.RpcError: if a stream breaks.
            PeerGone: if another server has ended its stream.
            ProtocolError: if a server breaks the protocol.
        """
        self.joined = False
        self._exchange = None
        self.servers = Servers(streams, self.on_message)
        reading = self.runner.reading
        join = self._identity.join(self._job_id, self.runner.processes, self.link.bytes_per_s)
        join.read_shards.extend(self._last_steps)
        join.reading_s = reading.longest_s
        join.version, join.term = self._last_work
        await self.servers.join(join)
        self.runner.heartbeats = Heartbeats(streams[0], self.link.meter, reading)
        with (
            self.runner.heartbeats.running(),
            observing(reading.observe),
            redact_errors(self._access.is_restricted, self._access.shows_errors),
        ):
            await train(self._pull, self._on_error)

    async def _pull(self) -> Turn | None:
        """Wait until θ has arrived and gradients are assigned. Return None if the server ends the stream.

        The request has already been sent, usually as part of the last push.
        """
        while (received := await self.servers.receive()) is not None:
            message, payload = received
            work = message.work
            if not message.HasField("work"):
                await self.on_message(message, payload)
            elif self._deferred_error is not None:
                if work.last:
                    await self._fail(self._deferred_error)
            elif await self._receive_theta(work, payload):
                try:
                    if (turn := await self._begin_turn(work)) is not None:
                        return turn
                except CONNECTION_ERRORS:
                    raise
                except (Exception, SystemExit) as error:
                    await self._on_error(error, work)
        return None

    async def _receive_theta(self, work: pb.Work, payload: memoryview) -> bool:
        """Store a chunk of θ; after the last one, pull the other servers' ranges. Return whether the work can begin."""
        if self.servers.first.is_late_duplicate(work):
            return False
        if self._exchange is not None:
            self.servers.first.on_work(work, payload)
        elif payload.nbytes:
            raise ProtocolError("the server sent parameters without a layout")
        if not work.last:
            return False
        self._last_work = LastWork(work.version, self._last_work.term)
        if work.HasField("heartbeat_s"):
            self.runner.heartbeats.set_interval(work.heartbeat_s)
        if self._exchange is not None:
            try:
                work.version = await self._exchange.pull(work)
            except WorkAbandoned:
                return False
        # Accept work without assignments, because the worker must answer it with another pull.
        return not work.assignments or bool(self.servers.sent.remove_repeated(work))

    async def _begin_turn(self, work: pb.Work) -> Turn | None:
        """Answer the assignments that are not gradients, and return the rest. If none remain, ask for more work."""
        computation = self._job_computation
        exchange = self._exchange
        stopwatch = Stopwatch(self.runner.clock)
        self._forget_shards(work)
        self.runner.reading.begin_turn()
        if exchange is not None:
            exchange.check_theta()
            if exchange.receives_large_messages:
                await self.servers.send(pb.TrainRequest(heartbeat=pb.Heartbeat(begins=True)))
        gradients = [each for each in work.assignments if each.kind == pb.Assignment.KIND_GRADIENT]
        if len(gradients) < len(work.assignments):
            others = [each for each in work.assignments if each.kind != pb.Assignment.KIND_GRADIENT]
            await Reporter(self.servers, exchange, computation, self.runner, stopwatch).answer(others, work.version)
        if not gradients:
            # The final loss is computed shard by shard with the same θ, so the server need not send θ again.
            is_final = any(each.kind == pb.Assignment.KIND_LOSS for each in work.assignments)
            pull = pb.PullWork(held=work.version if is_final else None, computing_s=stopwatch.seconds)
            await self.servers.send(pb.TrainRequest(pull=pull))
            return None
        if exchange is None:
            raise ProtocolError("the server assigned a gradient without parameters")
        return Turn(work, gradients, exchange, computation, self.runner, self._compute, stopwatch)

    async def _on_error(self, error: Exception | SystemExit, work: pb.Work) -> None:
        """Report an error that has interrupted the work. If the work was only obsolete, ask for new work."""
        if not isinstance(error, WorkAbandoned):
            # Report the error instead of exiting: a replacement process would only fail on the same job.
            await self._fail(exit_as_model_error(error))
        elif error.should_pull_again:
            await self.servers.send(pb.TrainRequest(pull=pb.PullWork(held=work.version)))

    async def on_message(self, message: pb.TrainResponse, payload: memoryview) -> None:
        """Handle any message from the first server other than work."""
        match message.WhichOneof("kind"):
            case "welcome":
                self.servers.on_welcome(message.welcome)
                self.joined = True
                await self.servers.connect(self._transport)
                log.info("joined %s as %s", self.servers.first.stream.address, self._identity.name)
            case "job":
                await self._on_job_started(message.job)
            case "stats":
                with self._deferring_errors():
                    await self._on_stats(message.stats, payload)
            case "layout":
                await self._on_layout(message.layout)
            case "refusal":
                await self._on_refusal(message.refusal)
            case "ended":
                self._on_job_ended(message.ended)
            case "rows" | "acknowledged":
                # Ignore both: the rows belong to abandoned work, and nothing here waits for an acknowledgement.
                pass
            case other:
                raise ProtocolError(f"the server sent {other or 'an empty message'}, which this worker does not know")

    def _forget_shards(self, work: pb.Work) -> None:
        """Free the memory of shards that now belong to other workers.

        The server always assigns a worker's slowest shards, so a shard that seems further behind has been reassigned.
        With `train.weighted`, it assigns them in turn, so a shard that has missed its turn has been reassigned.
        """
        # Scoring is the exception: it is also assigned for shards that are ahead.
        regular = [each for each in work.assignments if each.kind not in SCORING_KINDS]
        if self._job_computation.job.train.weighted:
            slowest = min((self._last_steps.get(each.shard, 0) for each in regular), default=0)
            self._last_steps |= {assignment.shard: work.version for assignment in work.assignments}
        else:
            slowest = min((each.step for each in regular), default=0)
            self._last_steps |= {assignment.shard: assignment.step for assignment in work.assignments}
        for shard in [shard for shard, step in self._last_steps.items() if step + 1 < slowest]:
            del self._last_steps[shard]
            self._job_computation.forget(shard)

    async def _on_job_started(self, started: pb.JobStarted) -> None:
        last_id = self._job_id
        computation = self._computation
        self._job_id = started.job_id
        self._last_work = LastWork(term=started.rollback.term)
        self._last_reported_job_id = ""
        self._computation = self._exchange = self._deferred_error = None
        self.servers.start_job(started.job_id)
        self.runner.heartbeats.set_interval(started.heartbeat_s)
        pull = pb.PullWork(job_id=self._job_id)
        with self._deferring_errors():
            job = Job.from_json(started.job_json)
            # If the same job continues on a new stream, keep its shards in memory. A restarted server may reuse an id,
            # so the job itself is compared too.
            if computation is None or (started.job_id, job) != (last_id, computation.job):
                computation = await self._begin_job(started.job_id, job)
                self._last_steps = {}
            self.runner.reading.discloses_sizes = not self._identity.site and job.privacy is None
            computation.sampling_key = started.sampling_key
            self._computation = computation
            log.info("job %s: %s on %s", started.job_id, job.task.use, job.data.source)
            if self._identity.site:
                pull.site.exact, pull.site.unordered = await self.runner.in_thread(computation.site_digests)
        await self.servers.send(pb.TrainRequest(pull=pull))
        if self._identity.site and self._deferred_error is not None:
            # Report the error now instead of deferring it: a site that sends no digests is never assigned work.
            await self._fail(self._deferred_error)

    async def _begin_job(self, _job_id: str, job: Job) -> GradientComputation:
        return self.runner.begin_job(job, self._access)

    async def _on_stats(self, stats: pb.DatasetStats, payload: memoryview) -> None:
        moments = Moments.from_flat(stats.rows, np.frombuffer(payload, dtype="<f8")) if payload.nbytes else None
        # Start collecting only now, because the server stores warnings with the dataset statistics.
        user_warnings.collect(is_shown=self.logs_failures)
        if (computation := self._computation) is None:
            return
        await self.runner.in_thread(computation.prepare, stats, moments)
        if self._identity.site:
            for split in scored_splits(computation.job):
                if notes := await self.runner.in_thread(computation.read_held_out, split):
                    site_notes = [site_note(self._identity.site, note) for note in notes]
                    await self.servers.send(pb.TrainRequest(heartbeat=pb.Heartbeat(notes=site_notes)))

    async def _on_layout(self, layout: pb.Layout) -> None:
        if self._transport == "shm" and not layout.theta:
            raise RequestError(
                f"transport shm is impossible: the server at {self.servers.first.stream.address} cannot read this "
                "process's memory; use auto"
            )
        self._exchange = None
        with self._deferring_errors():
            computation = self._job_computation
            declared, platform = await self.runner.in_thread(lambda: (computation.tables, computation.platform))
            exchange = Exchange(self.servers, layout, computation.job, computation.methods, self.runner.has_children)
            if (tables := exchange.tables) != declared:
                raise ModelError(f"the job has the tables {tables}, but the model on this worker declares {declared}")
            self._exchange = exchange
        if self._exchange is not None:
            await self.servers.send(pb.TrainRequest(heartbeat=pb.Heartbeat(platform=platform)))

    async def _on_refusal(self, refusal: pb.Refusal) -> None:
        # A push that arrives after the end of the job is fenced.
        is_expected = refusal.code in (pb.Refusal.CODE_SUPERSEDED, pb.Refusal.CODE_STALE, pb.Refusal.CODE_FENCED)
        if is_expected:
            log.debug("shard %d, step %d did not count: %s", refusal.shard, refusal.step, refusal.reason)
        else:
            level = logging.WARNING if self.logs_failures else logging.INFO
            log.log(level, "shard %d, step %d was refused: %s", refusal.shard, refusal.step, refusal.reason)
        if refusal.code == pb.Refusal.CODE_DUPLICATE:
            return
        was_last = self.servers.sent.refuse(refusal.shard, refusal.step)
        if refusal.code == pb.Refusal.CODE_INVALID and was_last and self._exchange is not None:
            try:
                self._exchange.check_last_push(refusal.shard, refusal.step)
            except ModelError as error:
                await self._fail(error)

    def _on_job_ended(self, ended: pb.JobEnded) -> None:
        log.info("job %s is %s: %s", ended.job_id, enum_name(pb.JobState, ended.status), ended.reason)
        self._job_id = ""
        self._computation = None
        self._exchange = None
        self.servers.start_job("")
        self.runner.heartbeats.set_interval(None)
        release_free_memory()
        self._report_end(ended)

    @property
    def _job_computation(self) -> GradientComputation:
        if self._computation is None:
            raise ProtocolError("the server sent work without a job")
        return self._computation

    @contextlib.contextmanager
    def _deferring_errors(self) -> Iterator[None]:
        """Defer an error until the server assigns work: a faulty job must not end the process."""
        try:
            yield
        except PeerGone:
            raise
        except (Exception, SystemExit) as error:
            self._deferred_error = self._deferred_error or exit_as_model_error(error)
            # Discard the computation, which may be only half prepared.
            self._computation = None

    async def _fail(self, error: Exception) -> None:
        """Tell the server that this worker cannot do the job."""
        await send_warnings(self.servers)
        is_expected = isinstance(error, ParamserverError)
        reason = (str(error) if is_expected else describe_error(error))[:MAX_TEXT_CHARS]
        if self.logs_failures or not is_expected:
            log.error("%s", reason, exc_info=exception_to_log(error))
        kind = to_enum(pb.FailureKind, failure_kind(error))
        await self.servers.send(pb.TrainRequest(failure=pb.Failure(reason=reason, kind=kind)))
        self._report_end(pb.JobEnded(job_id=self._job_id, status=pb.JOB_STATE_FAILED, reason=reason))

    def _report_end(self, ended: pb.JobEnded) -> None:
        if ended.job_id != self._last_reported_job_id:
            self._last_reported_job_id = ended.job_id
            self._on_end(ended)
