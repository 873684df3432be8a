"""Create, Pull and Push."""

from __future__ import annotations

import asyncio
import math

import numpy as np

from paramserver.server.controller.controller import Controller
from paramserver.server.engine.events import Grant
from paramserver.server.jobs.job_list import Caller
from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.jobs.programs.program_jobs import ProgramJobs
from paramserver.server.jobs.results import outcome_of, read_parameters, warnings_of
from paramserver.server.rpc.caller import AbortOnError, Context, caller_address, identity_of, run_to_completion
from paramserver.server.rpc.unary import messages
from paramserver.server.rpc.unary.rank import UnaryRank
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import pull_push_pb2 as api
from paramserver.v1.pull_push_pb2_grpc import ParameterServiceServicer
from paramserver.wire.errors import JobFailed, RequestError, StateError, Unreachable
from paramserver.wire.job.program import explain_ignored_init, layout_of, why_invalid_push
from paramserver.wire.job.states import Phase
from paramserver.wire.tensors.layout import Array, Layout, theta_sha256

SERVICE = "paramserver.pullpush.v1.ParameterService"

#: A blocked call polls its job at least this often. Each poll also marks the rank as present.
_POLL_INTERVAL_S = 0.5


class ParameterService(ParameterServiceServicer):
    """Answers the calls of pull_push.proto."""

    def __init__(self, jobs: JobManager, programs: ProgramJobs) -> None:
        self._jobs = jobs
        self._programs = programs
        #: Set and replaced whenever the engine lets a rank with unary calls proceed.
        self._granted = asyncio.Event()

    async def Create(self, request: api.CreateRequest, context: Context) -> api.CreateResponse:
        """Create or join a job, and send its first θ."""
        async with AbortOnError(context):
            self._check_single_server()
            job, sets_reduce = messages.job_of(request)
            requester = Caller("", identity_of(context), caller_address(context))
            messages.check_supported(job, request.rank)
            layout = layout_of(job)
            messages.check_size(layout, as_bytes=True)
            theta = messages.to_vector("init", request.init, layout)
            opening = self._programs.open(request.name, job, requester, request.finished_ok, sets_reduce=sets_reduce)
            job_id, _ = await run_to_completion(opening)
            while self._jobs.job_list.is_waiting(job_id):
                await self._wait_for_change()
            controller = self._programs.running(job_id)
            if controller is not None and _awaits_create(controller, request.rank):
                self._rank(controller, request.rank, context).initialise(layout, theta)
                if controller.engine.phase is Phase.FAILED:
                    raise JobFailed(controller.engine.reason)
            # Wait until the initial θ is saved, because nobody would resend it after a crash.
            await self._jobs.persistence.until_idle()
        if request.rank == 0 and controller is not None and _ignores_init(controller, layout.views(theta)):
            return api.CreateResponse(warning=explain_ignored_init(job))
        return api.CreateResponse()

    async def Pull(self, request: api.PullRequest, context: Context) -> api.PullResponse:
        """Wait until the rank may take its next step, or the job has ended; return θ."""
        async with AbortOnError(context):
            job_id = self._job_id(request.name, context)
            if not request.HasField("rank"):
                return await self._read(job_id, request.as_bytes)
            while True:
                if (controller := self._programs.running(job_id)) is None:
                    response = await self._result(job_id, request, context)
                else:
                    response = self._next_step(controller, request, context)
                if response is not None:
                    return response
                await self._wait_for_change()

    async def Push(self, request: api.PushRequest, context: Context) -> api.PushResponse:
        """Accept a gradient, unless its step is not the rank's next one."""
        async with AbortOnError(context):
            controller = self._programs.running(self._job_id(request.name, context))
            if controller is None or controller.store is None:
                return api.PushResponse(reason=f"job {request.name} is not training")
            messages.check_supported(controller.job, request.rank)
            push, gradient = _checked_push(request, controller, controller.store.layout)
            reason = self._rank(controller, request.rank, context).push(push, gradient)
            if controller.wal is not None:
                try:
                    await controller.wal.until_durable()
                except StateError as error:
                    # Raise a retryable error, so that the caller repeats the push until the disk recovers.
                    raise Unreachable(str(error)) from None
        return api.PushResponse(counted=not reason, reason=reason)

    def _next_step(self, controller: Controller, request: api.PullRequest, context: Context) -> api.PullResponse | None:
        """Return the rank's next step; None if it has to wait."""
        messages.check_supported(controller.job, request.rank)
        if (store := controller.store) is None:
            self._jobs.programs.note_presence()
            return None
        messages.check_size(store.layout, request.as_bytes)
        rank = self._rank(controller, request.rank, context)
        if not rank.ask_for_work():
            return None
        response = messages.to_response(store.theta, store.layout, store.version, request.as_bytes)
        response.step = controller.engine.clocks[request.rank]
        response.warnings.extend(warnings_of(controller).values())
        rank.keep_old_values()
        rank.session.sent += store.theta.nbytes
        self._jobs.totals.bytes_sent += store.theta.nbytes
        return response

    async def _result(self, job_id: str, request: api.PullRequest, context: Context) -> api.PullResponse | None:
        """Return the result of a job that is not running; None if it is in the queue, or not saved yet."""
        progress = await run_to_completion(self._programs.progress(job_id, identity_of(context)))
        if progress.state == "failed":
            raise JobFailed(progress.reason)
        if progress.state not in ("done", "stopped"):
            return None
        response = await self._read(job_id, request.as_bytes)
        session = self._jobs.programs.holder_of(job_id, request.rank)
        if session is not None and session.is_unary:
            self._jobs.leave(session, "it has the result")
        return response if response.ended else None

    async def _read(self, job_id: str, as_bytes: bool) -> api.PullResponse:
        job = await self._jobs.find(job_id)
        messages.check_supported(job.job, None)
        layout = layout_of(job.job)
        messages.check_size(layout, as_bytes)
        outcome = outcome_of(job)
        if outcome is not None and outcome.status == "failed":
            raise JobFailed(outcome.reason)
        captured = await read_parameters(job)
        theta = np.frombuffer(b"".join([piece async for piece in captured.theta]), layout.dtype)
        response = messages.to_response(theta, layout, captured.version, as_bytes)
        response.warnings.extend(warnings_of(job).values())
        if outcome is not None:
            response.ended = True
            response.reason = outcome.reason
        return response

    def _check_single_server(self) -> None:
        if (servers := self._jobs.place.partitions) > 1:
            raise RequestError(f"these calls need a single server, but θ is divided over {servers}: use ps.connect")

    def _job_id(self, name: str, context: Context) -> str:
        self._check_single_server()
        return self._programs.record_of(name, identity_of(context)).job_id

    def _rank(self, controller: Controller, rank: int, context: Context) -> UnaryRank:
        return UnaryRank(
            self._jobs, controller, rank, identity_of(context), caller_address(context), self._intercept_grant
        )

    def _intercept_grant(self, _grant: Grant) -> bool:
        self._granted.set()
        self._granted = asyncio.Event()
        return True

    async def _wait_for_change(self) -> None:
        waits = [asyncio.create_task(event.wait()) for event in (self._granted, self._jobs.changed)]
        try:
            await asyncio.wait(waits, timeout=_POLL_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for wait in waits:
                wait.cancel()


def _awaits_create(controller: Controller, rank: int) -> bool:
    """Return whether a job needs its first θ, or waits for this rank to connect."""
    engine = controller.engine
    return controller.store is None or (engine.waits_for_ranks and rank in engine.late_shards())


def _ignores_init(controller: Controller, init: dict[str, Array]) -> bool:
    """Return whether rank 0 has yet to push, and the job began with another θ than its `init`."""
    engine = controller.engine
    return not engine.shards[0].last_version and engine.init_sha256 not in ("", theta_sha256(init))


def _checked_push(request: api.PushRequest, controller: Controller, layout: Layout) -> tuple[pb.Push, Array]:
    """Return a push as a worker would send it on a stream."""
    samples = request.samples if request.HasField("samples") else 1
    if reason := why_invalid_push(controller.job, is_empty=not samples, has_loss=request.HasField("loss")):
        raise RequestError(reason)
    if not math.isfinite(request.loss):
        raise RequestError(f"loss is {request.loss}, but must be finite")
    push = pb.Push(step=request.step, version=request.version, samples=samples, loss=request.loss)
    if not samples:
        if request.gradient:
            raise RequestError("samples is 0, but there is a gradient: give the number of its examples")
        messages.check_size(layout, as_bytes=True)
        push.skipped.extend(range(len(layout.tensors)))
        return push, np.zeros(layout.size, layout.dtype)
    if not request.HasField("loss"):
        push.loss = math.nan
    if skipped := {*request.skipped}:
        messages.check_size(layout, as_bytes=True)
        push.skipped.extend(number for number, tensor in enumerate(layout.tensors) if tensor.name in skipped)
    return push, messages.to_vector("gradient", request.gradient, layout, samples, skipped)
