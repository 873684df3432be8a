"""The service for `ps.connect` and `ps.read`. Gradients use the workers' stream, see `TrainingService`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing

from paramserver.server.jobs.job_list import Caller
from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.jobs.programs.program_jobs import ProgramJobs
from paramserver.server.partition.selection import check_selection
from paramserver.server.rpc.caller import AbortOnError, Context, caller_address, identity_of, run_to_completion
from paramserver.server.rpc.control_service import stream_parameters
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as rpc
from paramserver.wire.errors import RequestError
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import to_enum

SERVICE = "paramserver.v1.ProgramService"


class ProgramService(rpc.ProgramServiceServicer):
    """Answers the workers and readers of programs."""

    def __init__(self, jobs: JobManager, programs: ProgramJobs) -> None:
        self._jobs = jobs
        self._programs = programs

    async def OpenProgram(self, request: pb.OpenProgramRequest, context: Context) -> pb.OpenProgramResponse:
        """Create, join or extend a job."""
        async with AbortOnError(context):
            wanted = Job.from_json(request.job_json) if request.job_json else None
            requester = Caller(request.user, identity_of(context), caller_address(context))
            job_id, job = await run_to_completion(
                self._programs.open(request.name, wanted, requester, request.finished_ok)
            )
        return pb.OpenProgramResponse(job_id=job_id, job_json=job.to_json())

    async def PollProgram(self, request: pb.PollProgramRequest, context: Context) -> pb.PollProgramResponse:
        """Say what a job waits for, or how it has ended."""
        async with AbortOnError(context):
            record = self._programs.record_of(request.job_id, identity_of(context))
            state, reason, clocks = await run_to_completion(self._programs.progress(record.job_id))
        return pb.PollProgramResponse(state=to_enum(pb.JobState, state), reason=reason, clock=clocks)

    async def StopProgram(self, request: pb.StopProgramRequest, context: Context) -> pb.StopProgramResponse:
        """Stop a job."""
        async with AbortOnError(context):
            requester = Caller(request.user, identity_of(context), caller_address(context))
            record = self._programs.record_of(request.job_id, requester.key)
            leaving_rank = request.leaving_rank if request.HasField("leaving_rank") else None
            has_ended = await run_to_completion(self._programs.stop(record, request.reason, requester, leaving_rank))
        return pb.StopProgramResponse(has_ended=has_ended)

    async def ReadProgram(
        self, request: pb.ReadProgramRequest, context: Context
    ) -> AsyncIterator[pb.ReadProgramResponse]:
        """Stream θ, or a part of it."""
        async with AbortOnError(context):
            record = self._programs.record_of(request.job_id, identity_of(context))
            controller = await self._jobs.find(record.job_id)
            if (program := controller.job.program) is None:
                raise RequestError(f"job {record.name} does not use pull and push")
            selection = request.selection if request.HasField("selection") else None
            if selection is not None:
                check_selection(selection, controller.job)
            async with aclosing(stream_parameters(self._jobs, controller, record.key, selection=selection)) as chunks:
                async for chunk in chunks:
                    yield pb.ReadProgramResponse(chunk=chunk)
            if program.tables and not self._jobs.keeps_results:
                # Hold the queue: the caller may read table rows next, and starting another job would discard them.
                self._jobs.readers.reserve_result()
