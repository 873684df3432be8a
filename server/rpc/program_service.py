"""The service for `ps.connect`. Gradients use the workers' stream, see `TrainingService`."""

from __future__ import annotations

from paramserver.server.jobs.job_list import Caller
from paramserver.server.jobs.programs.program_jobs import ProgramJobs
from paramserver.server.rpc.caller import AbortOnError, Context, caller_address, identity_of, run_to_completion
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as rpc
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import to_enum

SERVICE = "paramserver.v1.ProgramService"


class ProgramService(rpc.ProgramServiceServicer):
    """Answers the workers of programs."""

    def __init__(self, programs: ProgramJobs) -> None:
        self._programs = programs

    async def OpenProgram(self, request: pb.OpenProgramRequest, context: Context) -> pb.OpenProgramResponse:
        """Create, join or extend a job."""
        async with AbortOnError(context):
            wanted = Job.from_json(request.job_json) if request.job_json else None
            requester = Caller(request.user, identity_of(context), caller_address(context))
            job_id, job = await run_to_completion(
                self._programs.open(
                    request.name, wanted, requester, request.finished_ok, request.held_job_ids, request.sets_reduce
                )
            )
        return pb.OpenProgramResponse(job_id=job_id, job_json=job.to_json())

    async def PollProgram(self, request: pb.PollProgramRequest, context: Context) -> pb.PollProgramResponse:
        """Say what a job waits for, or how it has ended."""
        async with AbortOnError(context):
            key = identity_of(context)
            record = self._programs.record_of(request.job_id, key)
            if request.HasField("not_finite"):
                await self._programs.note_not_finite(record.job_id, request.not_finite)
            progress = await run_to_completion(self._programs.progress(record.job_id, key))
        return pb.PollProgramResponse(
            state=to_enum(pb.JobState, progress.state),
            reason=progress.reason,
            version=progress.version,
            clocks={shard: progress.clocks[shard] for shard in request.shards if shard < len(progress.clocks)},
            warnings=progress.warnings,
            init_sha256=progress.init_sha256,
            has_exploded=progress.has_exploded,
            rollback=self._programs.rollback_of(record.job_id),
        )

    async def StopProgram(self, request: pb.StopProgramRequest, context: Context) -> pb.StopProgramResponse:
        """Stop a job."""
        async with AbortOnError(context):
            requester = Caller(request.user, identity_of(context), caller_address(context))
            job_id = self._programs.record_of(request.job_id, requester.key).job_id
            leaving_rank = request.leaving_rank if request.HasField("leaving_rank") else None
            has_ended = await run_to_completion(self._programs.stop(job_id, request.reason, requester, leaving_rank))
        return pb.StopProgramResponse(has_ended=has_ended)
