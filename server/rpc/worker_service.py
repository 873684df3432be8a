"""The service for workers that start the processes of jobs: receives their reports, and says what should run."""

from __future__ import annotations

import time
from functools import partial

from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.jobs.kinds import shows_output
from paramserver.server.rpc.caller import AbortOnError, Context, identity_of
from paramserver.server.rpc.status import summarise
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as rpc
from paramserver.wire.errors import RequestError
from paramserver.wire.job.states import enum_name
from paramserver.wire.security.ownership import KeyIdentity

#: Seconds between two reports of a worker.
REPORT_INTERVAL_S = 0.2

#: The report interval scales with the number of workers, to keep the load on the server low.
_INTERVAL_PER_WORKER_S = 0.02
_MAX_INTERVAL_S = 2.0

#: How long a worker that stopped reporting mid-job is still listed as unaware that the job has ended.
UNAWARE_TIMEOUT_S = 60.0

# After a gap of more than `_MAX_REPORT_GAP_S` between a worker's reports, a client on the same machine gets
# `_RECONNECT_GRACE_S` to reconnect.
_MAX_REPORT_GAP_S = 5.0
_RECONNECT_GRACE_S = 15.0

#: Number of recent jobs that still accept output from workers.
JOBS_ACCEPTING_OUTPUT = 3

#: Seconds for which a silent worker is remembered.
WORKER_EXPIRY_S = 600.0

_FINAL_STATES = "done", "stopped", "failed"

SERVICE = "paramserver.v1.WorkerService"


class WorkerService(rpc.WorkerServiceServicer):
    """Answers reports."""

    def __init__(self, jobs: JobManager) -> None:
        self._jobs = jobs
        #: Until when each worker counts as unaware that its job has ended.
        self._unaware_until: dict[str, float] = {}
        self._heard_at: dict[str, float] = {}
        self._cleaned_at = time.monotonic()

    async def Report(self, request: pb.ReportRequest, context: Context) -> pb.ReportResponse:
        """Store the output, forward the report to the running job, and tell the worker which job is running."""
        jobs = self._jobs
        controller = self._jobs.controller
        key = identity_of(context)
        async with AbortOnError(context):
            sizes = [(each.name, len(each.error)) for each in request.processes]
            if len(dict(sizes)) < len(sizes):
                raise RequestError(f"worker {request.worker!r} reports two processes with the same name")
            for name, size in {("", 0), *sizes, *((each.process, 0) for each in request.output)}:
                jobs.quotas.charge_memory(key.name, (request.worker, request.host, name), size)
        if controller is not None and not key.computes_for(controller.owner):
            controller = None
        if request.output and self._may_print(request.job_id, key):
            # Store the output first, so that it is complete by the time a client sees the job end.
            output = jobs.outputs.of(request.job_id)
            output.add_report(
                request,
                partial(shows_output, controller)
                if controller is not None and controller.job_id == request.job_id
                else output.was_shown,
            )
        response = pb.ReportResponse(
            pause_s=min(max(REPORT_INTERVAL_S, _INTERVAL_PER_WORKER_S * len(jobs.sessions)), _MAX_INTERVAL_S)
        )
        if (
            controller is not None
            and controller.phase not in _FINAL_STATES
            and (record := jobs.job_list.get(controller.job_id)) is not None
        ):
            response.job_id = controller.job_id
            response.attempt = record.submitted_at
            if (request.job_id, request.attempt) != (response.job_id, response.attempt):
                response.job_json = controller.job.to_json()
            # Without an attempt, the worker only asks about the job or sends its output.
            idle = pb.ReportRequest(worker=request.worker, host=request.host)
            controller.on_process_report(request if request.attempt else idle, response)
        record = jobs.job_list.get(request.job_id)
        if record is not None:
            summary = summarise(jobs, record)
            if enum_name(pb.JobState, summary.state) in _FINAL_STATES:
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
        if request.worker and now > self._heard_at.get(request.worker, now) + _MAX_REPORT_GAP_S:
            self._unaware_until[f"the client on {request.host}"] = now + _RECONNECT_GRACE_S
        self._heard_at[request.worker] = now
        if now > self._cleaned_at + UNAWARE_TIMEOUT_S:
            self._heard_at = {name: at for name, at in self._heard_at.items() if at + WORKER_EXPIRY_S > now}
            self._unaware_until = {name: at for name, at in self._unaware_until.items() if at > now}
            self._cleaned_at = now
        if not request.worker:
            response.unaware.extend(name for name, until in self._unaware_until.items() if until > now)
        elif response.job_id:
            # Use a short timeout once all of the worker's processes have exited, since the worker may be shutting down.
            all_exited = all(process.HasField("exit_status") for process in request.processes)
            has_ended = request.refusal != "" or (len(request.processes) > 0 and all_exited)
            self._unaware_until[request.worker] = now + (_MAX_INTERVAL_S if has_ended else UNAWARE_TIMEOUT_S)
        else:
            self._unaware_until.pop(request.worker, None)
