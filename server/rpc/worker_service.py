"""The service for `paramserver work`: receives the reports of workers, and says which job is running."""

from __future__ import annotations

import time

from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.rpc.caller import AbortOnError, Context, identity_of
from paramserver.server.rpc.status import summarise
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as rpc
from paramserver.wire.job.states import FINAL_PHASES, enum_name
from paramserver.wire.security.ownership import KeyIdentity

#: Seconds between two reports of a worker.
REPORT_INTERVAL_S = 0.2

#: The report interval scales with the number of workers, to keep the load on the server low.
_INTERVAL_PER_WORKER_S = 0.02
_MAX_INTERVAL_S = 2.0

#: How long a worker that stopped reporting mid-job is still listed as unaware that the job has ended.
UNAWARE_TIMEOUT_S = 60.0

#: Number of recent jobs that still accept output from workers.
JOBS_ACCEPTING_OUTPUT = 3

SERVICE = "paramserver.v1.WorkerService"


class WorkerService(rpc.WorkerServiceServicer):
    """Answers reports."""

    def __init__(self, jobs: JobManager) -> None:
        self._jobs = jobs
        #: Until when each worker counts as unaware that its job has ended.
        self._unaware_until: dict[str, float] = {}
        self._cleaned_at = time.monotonic()

    async def Report(self, request: pb.ReportRequest, context: Context) -> pb.ReportResponse:
        """Store the output, forward the report to the running job, and tell the worker which job is running."""
        jobs = self._jobs
        controller = jobs.controller
        key = identity_of(context)
        async with AbortOnError(context):
            jobs.quotas.charge_memory(key.name, request.worker)
        if controller is not None and not key.computes_for(controller.owner):
            controller = None
        if request.output and self._may_print(request.job_id, key):
            # Store the output first, so that it is complete by the time a client sees the job end.
            jobs.outputs.of(request.job_id).add_report(request)
        response = pb.ReportResponse(
            pause_s=min(max(REPORT_INTERVAL_S, _INTERVAL_PER_WORKER_S * len(jobs.sessions)), _MAX_INTERVAL_S)
        )
        if (
            controller is not None
            and controller.phase not in FINAL_PHASES
            and (record := jobs.job_list.get(controller.job_id)) is not None
        ):
            response.job_id = controller.job_id
            response.attempt = record.submitted_at
            response.restart = controller.on_worker_report(request.worker)
        record = jobs.job_list.get(request.job_id)
        if record is not None:
            summary = summarise(jobs, record)
            if enum_name(pb.JobState, summary.state) in FINAL_PHASES:
                response.ended.CopyFrom(pb.JobEnded(job_id=record.job_id, status=summary.state, reason=summary.reason))
        self._note_awareness(request, response)
        return response

    def _may_print(self, job_id: str, key: KeyIdentity) -> bool:
        jobs = self._jobs.job_list
        recent = sorted((record for record in jobs.records if record.started_at), key=lambda record: record.started_at)
        records = *recent[-JOBS_ACCEPTING_OUTPUT:], jobs.get(jobs.current_id)
        return any(
            record is not None and record.job_id == job_id and key.computes_for(record.key) for record in records
        )

    def _note_awareness(self, request: pb.ReportRequest, response: pb.ReportResponse) -> None:
        now = time.monotonic()
        if now > self._cleaned_at + UNAWARE_TIMEOUT_S:
            self._unaware_until = {name: at for name, at in self._unaware_until.items() if at > now}
            self._cleaned_at = now
        if not request.worker:
            response.unaware.extend(name for name, until in self._unaware_until.items() if until > now)
        elif response.job_id:
            self._unaware_until[request.worker] = now + UNAWARE_TIMEOUT_S
        else:
            self._unaware_until.pop(request.worker, None)
