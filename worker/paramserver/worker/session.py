"""A worker's session with a server: follows the server's messages, computes what it assigns, and pushes the gradients.

docs/wire-format.md describes the conversation. The server decides: after a broken stream the worker joins again, and
computes what it is then assigned.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import grpc
import numpy as np

from paramserver.data.user.user_code import explain
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.embeddings import Keys, tables_from_proto, tables_to_proto, tensor_names
from paramserver.wire.errors import ModelError, ParamserverError, PeerGone, ProtocolError, Unreachable, failure_kind
from paramserver.wire.job import Job
from paramserver.wire.layout import Array, Layout, pack
from paramserver.wire.message_size import MAX_REASON, check_statistics
from paramserver.wire.moments import Moments
from paramserver.wire.parameter_partitions import parts_of
from paramserver.wire.transport.malloc import release_free_memory
from paramserver.worker import user_warnings
from paramserver.worker.compute import Gradient, GradientComputation, shard_gradient
from paramserver.worker.exchange.chunks import in_chunks
from paramserver.worker.exchange.embedding_rows import (
    OnOtherMessage,
    RowExchange,
    RowExchanges,
    Wanted,
    WorkGivenUp,
    count_rows,
    send_initial_rows,
)
from paramserver.worker.exchange.other_servers import OtherServers
from paramserver.worker.exchange.parameters import LocalParameters
from paramserver.worker.exchange.pushes import PackedGradient, Pushes
from paramserver.worker.exchange.stream import Stream, prove
from paramserver.worker.heartbeats import Heartbeats
from paramserver.worker.identity import Identity

log = logging.getLogger(__name__)

#: How tensors can be sent, see `WorkerSession`.
TRANSPORTS = ("auto", "shm", "stream", "grpc")

#: If the last step took less than this, the next one runs in the event loop: a thread would cost a third of a
#: millisecond. Gradients of such steps are also sent together, since none is worth its own message.
SHORT_STEP_S = 0.001

T = TypeVar("T")


#: Computes one step: (computation, θ, shard, step, arrays in which the gradient may be written) to its gradient.
Compute = Callable[[GradientComputation, dict[str, Array], int, int, dict[str, Array]], Coroutine[Any, Any, Gradient]]


class WorkerSession:
    """Works for one server, or several that share θ, over any number of streams and jobs.

    Args:
        identity: the worker's name and abilities.
        base: the directory for relative paths of jobs.
        compute: replaces the model's own gradient.
        on_end: called once for every job that has ended, or that this worker cannot do.
        transport: `auto` shares memory with a server on this machine, and else sends tensors in messages; `stream`
            always sends messages; `shm` raises an error if memory cannot be shared. Messages use a data channel if
            possible, except with `grpc`.
        executor: runs the user's code; by default one thread.
    """

    #: False if failures and warnings reach the user by another route than the log.
    logs_failures = True

    #: The stream that `follow` was given.
    _stream: Stream
    _heartbeats: Heartbeats

    def __init__(
        self,
        identity: Identity,
        base: Path | None = None,
        compute: Compute | None = None,
        on_end: Callable[[pb.JobEnded], None] = lambda _ended: None,
        transport: str = "auto",
        executor: Executor | None = None,
    ) -> None:
        self._identity = identity
        self._base = base
        self._compute = compute or self._compute_with_model
        self._on_end = on_end
        self._transport = transport
        self._executor = executor or ThreadPoolExecutor(max_workers=1, thread_name_prefix="compute")

        #: True once the server has welcomed the worker on the current stream.
        self.joined = False
        self._others = OtherServers()
        #: Maximum number of tensor bytes in a message on a gRPC stream.
        self._chunk_bytes = 0
        #: Lease term and step of the last push of each shard on this stream, unless it was refused.
        self._pushed: dict[int, tuple[int, int]] = {}
        #: The pushes whose outcome a user may be waiting for, by shard and step.
        self._unacknowledged: dict[tuple[int, int], Future[bool]] = {}

        #: The current job; empty when the worker knows that it has ended.
        self._job_id = ""
        #: None without a job, or if the job has a fault.
        self._computation: GradientComputation | None = None
        #: Why this worker cannot do the job. The server is told when it assigns work.
        self._fault: Exception | None = None
        #: The last job for which `on_end` was called, unless it has started again.
        self._reported_end = ""
        #: The last assigned step of each shard in memory.
        self._last_steps: dict[int, int] = {}
        self._last_step_s = float("inf")
        #: The current work.
        self.work = pb.Work()

        #: Made when the server describes θ.
        self._parameters: LocalParameters | None = None
        self._pushes: Pushes | None = None
        #: None if the job has no embedding tables.
        self._rows: RowExchanges | None = None

    async def follow(self, stream: Stream, others: Sequence[Stream] = ()) -> None:
        """Join and work until the stream ends; `others` are streams to the other servers that share θ.

        Raises:
            grpc.RpcError: if the stream breaks.
            PeerGone: if one of the other streams has ended.
            ProtocolError: if the server breaks the protocol.
        """
        self.joined = False
        self._stream = stream
        self._parameters = self._pushes = self._rows = None
        self._pushed = {}
        self._others = OtherServers(others)
        join = self._identity.join(self._job_id)
        await self._others.join(join)
        await stream.send(pb.TrainRequest(join=self._others.address_to(join)))
        self._heartbeats = Heartbeats(stream)
        heartbeats = asyncio.create_task(self._heartbeats.run())
        # If the stream breaks, the loop below reports it.
        heartbeats.add_done_callback(lambda task: task.cancelled() or task.exception())
        try:
            while (received := await self._others.receive(stream)) is not None:
                await self._take_message(*received)
        finally:
            heartbeats.cancel()
            self._abandon_pushes()

    async def run_in_thread(self, function: Callable[..., T], *arguments: Any) -> T:
        """Run the user's code or read data, while the event loop sends heartbeats."""
        # The thread must know what the job may use, see `access.restricted`.
        inside = partial(copy_context().run, function, *arguments)
        return await asyncio.get_running_loop().run_in_executor(self._executor, inside)

    async def _take_message(self, message: pb.TrainResponse, payload: memoryview) -> None:
        match message.WhichOneof("kind"):
            case "work":
                await self._take_work(message.work, payload)
            case "welcome":
                self._others.check(message.welcome, self._stream.address)
                self.joined = True
                self._chunk_bytes = message.welcome.chunk_bytes
                await self._choose_transport(message.welcome)
                log.info("joined %s as %s", self._stream.address, self._identity.name)
            case "job":
                self._fault, self._reported_end = None, ""
                for other in self._others:
                    other.start_job(message.job.job_id)
                self._heartbeats.set_interval(message.job.heartbeat_s)
                with self._keeping_fault():
                    self._start(message.job)
                await self._stream.send(pb.TrainRequest(pull=pb.PullWork(job_id=self._job_id)))
            case "stats":
                with self._keeping_fault():
                    await self._take_stats(message.stats, payload)
            case "layout":
                with self._keeping_fault():
                    await self._take_layout(message.layout)
                if self._transport == "shm" and self._parameters is not None and not self._parameters.shares_memory:
                    raise ProtocolError(
                        f"transport shm is impossible: the server at {self._stream.address} cannot read this process's "
                        "memory; use auto"
                    )
            case "acknowledged":
                self._resolve_push(message.acknowledged.shard, message.acknowledged.step, True)
            case "rows":
                # These rows belong to abandoned work.
                pass
            case "refusal":
                await self._take_refusal(message.refusal)
            case "ended":
                log.info("job %s is %s: %s", message.ended.job_id, message.ended.status, message.ended.reason)
                self._computation = self._parameters = self._pushes = self._rows = self._stream.destination = None
                self._job_id = ""
                self._heartbeats.set_interval(None)
                self._abandon_pushes()
                release_free_memory()
                self._report_end(message.ended)
            case other:
                raise ProtocolError(f"the server sent {other or 'an empty message'}, which this worker does not know")

    async def _choose_transport(self, welcome: pb.Welcome) -> None:
        """Set up shared memory and data channels with the servers, where possible."""
        if self._transport == "grpc":
            return
        if self._transport != "stream":
            try:
                proof = prove(welcome, self._stream.address)
                proofs = {other.stream: prove(other.welcome, other.stream.address) for other in self._others}
            except ProtocolError as reason:
                if self._transport == "shm":
                    raise ProtocolError(f"transport shm is impossible: {reason}; use auto") from None
            else:
                for stream, other_proof in proofs.items():
                    await stream.share(other_proof)
                await self._stream.share(proof)
        offering = [other for other in self._others if other.welcome.port]
        await asyncio.gather(*(other.stream.connect(other.welcome.port, other.welcome.token) for other in offering))
        if welcome.port:
            await self._stream.connect(welcome.port, welcome.token)

    @contextlib.contextmanager
    def _keeping_fault(self) -> Iterator[None]:
        """Defer an error until the server assigns work: a faulty job must not end the process."""
        try:
            yield
        except PeerGone:
            raise
        except (Exception, SystemExit) as error:
            self._fault = self._fault or _without_exit(error)
            # The computation may be only half prepared.
            self._computation = None

    def _report_end(self, ended: pb.JobEnded) -> None:
        if ended.job_id != self._reported_end:
            self._reported_end = ended.job_id
            self._on_end(ended)

    def _start(self, started: pb.JobStarted) -> None:
        last_id, self._job_id = self._job_id, started.job_id
        computation, self._computation = self._computation, None
        job = Job.from_json(started.job_json)
        self._identity.check(job)
        # If the same job continues on a new stream, keep its shards in memory. A restarted server may reuse an id, so
        # the job itself is compared too.
        if computation is not None and (started.job_id, job) == (last_id, computation.job):
            self._computation = computation
        else:
            self._computation, self._last_steps = GradientComputation(job, self._base), {}
        self._computation.sampling_key = started.sampling_key
        log.info("job %s: %s on %s", started.job_id, job.task.use, job.data.source)

    @property
    def _current(self) -> GradientComputation:
        if self._computation is None:
            raise ProtocolError("the server sent work without a job")
        return self._computation

    async def _take_stats(self, stats: pb.DatasetStats, payload: memoryview) -> None:
        moments = None
        if payload.nbytes:
            moments = Moments.from_flat(stats.rows, np.frombuffer(payload, dtype="<f8"))
        # Start collecting only now, because the server stores warnings with the dataset statistics.
        user_warnings.collect(is_shown=self.logs_failures)
        if self._computation is not None:
            await self.run_in_thread(self._computation.prepare, stats, moments)

    async def _take_layout(self, layout: pb.Layout) -> None:
        self._parameters = self._pushes = self._rows = None
        computation = self._current
        parameters = LocalParameters(layout, computation.job)
        declared = await self.run_in_thread(lambda: computation.tables)
        tables = tables_from_proto(layout.tables, (tensor.name for tensor in parameters.layout.tensors))
        if tables != declared:
            raise ModelError(f"the job has the tables {tables}, but the model on this worker declares {declared}")
        if tables:
            servers: list[tuple[Stream, OnOtherMessage]] = [(self._stream, self._take_message)]
            servers += [(other.stream, other.take_unrequested) for other in self._others]
            dtype, limit = parameters.layout.dtype, self._chunk_bytes
            self._rows = RowExchanges(
                [RowExchange(stream, tables, dtype, limit, on_other) for stream, on_other in servers]
            )
        self._pushes = Pushes(
            self._stream, self._others, computation.job, layout, parameters, self._rows, self._chunk_bytes
        )
        self._parameters = parameters

    async def _take_refusal(self, refusal: pb.Refusal) -> None:
        expected = refusal.code in (pb.Refusal.CODE_SUPERSEDED, pb.Refusal.CODE_STALE)
        level = logging.INFO if expected or not self.logs_failures else logging.WARNING
        log.log(level, "shard %d, step %d was refused: %s", refusal.shard, refusal.step, refusal.reason)
        if refusal.code == pb.Refusal.CODE_DUPLICATE:
            return
        _, step = self._pushed.pop(refusal.shard, (0, -1))
        self._resolve_push(refusal.shard, refusal.step, False)
        if refusal.code == pb.Refusal.CODE_INVALID and refusal.step == step and self._pushes is not None:
            try:
                self._pushes.check_last(refusal.shard, refusal.step)
            except ModelError as error:
                await self._fail(error)

    async def _take_work(self, work: pb.Work, payload: memoryview) -> None:
        if self._fault is not None:
            if work.last:
                await self._fail(self._fault)
            return
        parameters = self._parameters
        if payload.nbytes:
            if parameters is None:
                raise ProtocolError("the server sent parameters without a layout")
            parameters.receive(work.offset, payload)
        if not work.last:
            return
        # From now on θ is being read, so nothing may be received into it.
        self._stream.destination = None
        if work.HasField("heartbeat_s"):
            self._heartbeats.set_interval(work.heartbeat_s)
        if parameters is not None:
            version = parameters.refresh(work.version)
            if self._others:
                try:
                    await parameters.fetch(work, self._others)
                except WorkGivenUp:
                    return
            work.version = version
        repeated = [a for a in work.assignments if self._pushed.get(a.shard) == (a.term, a.step)]
        if repeated:
            # Computing again would overwrite a gradient that the server may be reading.
            log.info("%d of %d assignments were already done", len(repeated), len(work.assignments))
            for assignment in repeated:
                work.assignments.remove(assignment)
            if not work.assignments:
                return
        try:
            if parameters is not None and parameters.fault:
                raise ModelError(parameters.fault)
            await self._do_assignments(work)
        except WorkGivenUp as given_up:
            if given_up.asks_again:
                await self._stream.send(pb.TrainRequest(pull=pb.PullWork(held=work.version)))
        except (grpc.RpcError, Unreachable):
            raise
        except (Exception, SystemExit) as error:
            # The process must survive: a replacement would only fail on the same job.
            await self._fail(_without_exit(error))

    async def _do_assignments(self, work: pb.Work) -> None:
        """Compute and send what the server has assigned, and ask for more."""
        self.work = work
        self._forget_shards(work)
        assignments, pushes = work.assignments, self._pushes
        is_short = len(assignments) > 1 and self._last_step_s < SHORT_STEP_S
        if is_short and pushes is not None and pushes.fit_one_message(assignments):
            pushes.reserve_rows(len(assignments))
            done = [await self._gradient(assignment, work.version, row) for row, assignment in enumerate(assignments)]
            await pushes.send_together(done)
            return
        for assignment in assignments:
            is_last = assignment is assignments[-1]
            match assignment.kind:
                case pb.Assignment.KIND_GRADIENT:
                    gradient = await self._gradient(assignment, work.version)
                    assert pushes is not None
                    await pushes.send(gradient, is_last, work.in_step)
                    continue
                case pb.Assignment.KIND_STATISTICS:
                    await self._send_shard_stats(assignment)
                case pb.Assignment.KIND_INITIAL:
                    await self._send_initial(assignment)
                case pb.Assignment.KIND_VALIDATION:
                    await self._send_scores(assignment, work.version)
                case other:
                    raise ProtocolError(f"the server assigned work of an unknown kind {other}")
            if is_last:
                await self._stream.send(pb.TrainRequest(pull=pb.PullWork()))

    def _forget_shards(self, work: pb.Work) -> None:
        """Free the memory of shards that now belong to other workers.

        The server always assigns a worker's slowest shards, so a shard that seems further behind has been reassigned.
        """
        self._last_steps |= {assignment.shard: assignment.step for assignment in work.assignments}
        slowest = min((assignment.step for assignment in work.assignments), default=0)
        for shard in [shard for shard, step in self._last_steps.items() if step + 1 < slowest]:
            del self._last_steps[shard]
            self._current.forget(shard)

    async def _send_shard_stats(self, assignment: pb.Assignment) -> None:
        message, moments = await self.run_in_thread(self._current.shard_stats, assignment.shard)
        message.term = assignment.term
        flat = None if moments is None else moments.to_flat()
        check_statistics(message, 0 if flat is None else flat.nbytes)
        await self._stream.send(pb.TrainRequest(shard_stats=message), flat)

    async def _send_initial(self, assignment: pb.Assignment) -> None:
        arrays = await self.run_in_thread(self._current.initial, assignment.shard)
        tables = self._current.tables
        # Tables that start from earlier rows; the others are empty.
        rows = [(arrays.pop(keys), arrays.pop(values)) for keys, values in map(tensor_names, tables) if keys in arrays]
        layout = Layout.of(arrays, self._current.job.train.dtype)
        flat = np.empty(layout.size, layout.dtype)
        pack(arrays, layout.views(flat))
        streams = [self._stream, *(other.stream for other in self._others)]
        parts = parts_of(layout, self._current.job)
        coordinator, *others = zip(streams, parts, count_rows(rows, len(streams)), strict=True)
        for stream, part, count in (*others, coordinator):
            for start, chunk in in_chunks(part.part_of(flat), self._chunk_bytes):
                message = pb.Initial(shard=assignment.shard, term=assignment.term, offset=start)
                if start == 0:
                    message.MergeFrom(pb.Initial(tensors=layout.to_proto(), tables=tables_to_proto(tables), rows=count))
                await stream.send(pb.TrainRequest(initial=message), chunk)
        await send_initial_rows(streams, assignment, rows, self._chunk_bytes)

    async def _gradient(self, assignment: pb.Assignment, version: int, row: int = 0) -> PackedGradient:
        """Compute a gradient and prepare it for sending."""
        parameters, pushes, computation = self._parameters, self._pushes, self._current
        if parameters is None or pushes is None:
            raise ProtocolError("the server assigned a gradient without parameters")
        shard, step = assignment.shard, assignment.step
        buffer = await pushes.buffer(shard, row)
        theta, wanted = parameters.views, dict[str, Wanted]()
        if self._rows is not None:
            keys = await self.run_in_thread(computation.keys, shard, step)
            theta, wanted = await self._with_rows(assignment, theta, keys)
        gradient = await self._compute(computation, theta, shard, step, buffer.views)
        await self._send_warnings()
        self._pushed[shard] = (assignment.term, step)
        return await pushes.prepare(assignment, version, gradient, buffer, wanted)

    async def _send_scores(self, assignment: pb.Assignment, version: int) -> None:
        if self._parameters is None:
            raise ProtocolError("the server assigned a validation without parameters")
        computation, theta = self._current, self._parameters.views
        if self._rows is not None:
            keys = await self.run_in_thread(computation.validation_keys)
            theta, _ = await self._with_rows(assignment, theta, keys)
        loss, metrics = await self.run_in_thread(computation.scores, theta)
        await self._send_warnings()
        scores = pb.Scores(
            shard=assignment.shard,
            term=assignment.term,
            step=assignment.step,
            version=version,
            loss=loss,
            metrics=[pb.Metric(name=name, value=value) for name, value in metrics.items()],
        )
        await self._stream.send(pb.TrainRequest(scores=scores))

    async def _with_rows(
        self, assignment: pb.Assignment, theta: dict[str, Array], keys: dict[str, Keys]
    ) -> tuple[dict[str, Array], dict[str, Wanted]]:
        """Pull table rows; return θ with the rows of these keys, and the wanted keys of each table."""
        assert self._rows is not None
        wanted = {name: Wanted.of(named) for name, named in keys.items()}
        rows = await self._rows.pull(assignment, {name: each.keys for name, each in wanted.items()})
        return theta | {name: wanted[name].spread(values) for name, values in rows.items()}, wanted

    async def _compute_with_model(
        self, computation: GradientComputation, theta: dict[str, Array], shard: int, step: int, out: dict[str, Array]
    ) -> Gradient:
        timed = partial(self._timed_step, computation, theta, shard, step, out)
        is_short = self._last_step_s < SHORT_STEP_S and computation.has_read(shard)
        if is_short and self._stream.uses_data_channel:
            return self._heartbeats.run_step(timed)
        return await self.run_in_thread(timed)

    def _timed_step(self, *arguments: Any) -> Gradient:
        started = time.perf_counter()
        gradient = shard_gradient(*arguments)
        self._last_step_s = time.perf_counter() - started
        return gradient

    def expect_acknowledgement(self, shard: int, step: int) -> Future[bool]:
        """Return a future that tells any thread whether the server acknowledges the push of (shard, step)."""
        self._resolve_push(shard, step, False)
        future = self._unacknowledged[shard, step] = Future()
        return future

    def _resolve_push(self, shard: int, step: int, acknowledged: bool) -> None:
        if (future := self._unacknowledged.pop((shard, step), None)) is not None:
            future.set_result(acknowledged)

    def _abandon_pushes(self) -> None:
        """Mark all pending pushes as not acknowledged: the stream or the job has ended."""
        for shard, step in list(self._unacknowledged):
            self._resolve_push(shard, step, False)

    async def listen_during(self, computing: Coroutine[Any, Any, Gradient]) -> Gradient:
        """Compute a gradient while receiving the outcome of earlier pushes, which the user may be waiting for."""
        computed = asyncio.ensure_future(computing)
        try:
            while await self._stream.arrives(computed):
                received = await self._stream.receive()
                if received is None or received[0].WhichOneof("kind") not in ("acknowledged", "refusal"):
                    # Most likely the end of the stream or of the job.
                    self._stream.put_back(received)
                    break
                await self._take_message(*received)
        except (grpc.RpcError, Unreachable):
            self._abandon_pushes()
            await computed
            raise
        except asyncio.CancelledError:
            computed.cancel()
            raise
        if not computed.done():
            self._abandon_pushes()
        return await computed

    async def _send_warnings(self) -> None:
        """Forward warnings from the user's code. Call this before sending anything that may end the job."""
        if notes := user_warnings.take():
            await self._stream.send(pb.TrainRequest(heartbeat=pb.Heartbeat(notes=notes)))

    async def _fail(self, error: Exception) -> None:
        """Tell the server that this worker cannot do the job."""
        await self._send_warnings()
        is_own = isinstance(error, ParamserverError)
        reason = (str(error) if is_own else explain(error))[:MAX_REASON]
        if self.logs_failures or not is_own:
            log.error("%s", reason, exc_info=None if is_own else error)
        await self._stream.send(pb.TrainRequest(failure=pb.Failure(reason=reason, kind=failure_kind(error))))
        self._report_end(pb.JobEnded(job_id=self._job_id, status="failed", reason=reason))


def _without_exit(error: Exception | SystemExit) -> Exception:
    """Convert a `SystemExit` from the user's code to a `ModelError`; return other errors unchanged."""
    if isinstance(error, SystemExit):
        return ModelError(f"the model or the data function ended the program: exit({error.code!r})")
    return error
