"""The service for workers that start the processes of jobs: takes their reports, and says what should run."""

from __future__ import annotations

import time

from paramserver.server.controller.job_manager import JobManager
from paramserver.server.rpc.caller import Context
from paramserver.server.rpc.permissions import identity_of
from paramserver.server.rpc.status import summarise
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as rpc
from paramserver.wire.job.states import to_word

#: Seconds between two reports of a worker.
PAUSE_S = 0.2

#: With many workers, the pause grows by this much for each, so that reports take little of the server's time.
_PAUSE_EACH_S, _LONGEST_PAUSE_S = 0.02, 2.0

#: A worker that has fallen silent during a job counts as unaware of its end for this long.
SILENT_S = 60.0

#: If a worker was silent for more than `_GAP_S`, a client on its machine gets `_RECONNECT_S` to reconnect.
_GAP_S, _RECONNECT_S = 5.0, 15.0

_ENDED = "done", "stopped", "failed"

SERVICE = pb.DESCRIPTOR.services_by_name["WorkerService"].full_name


class WorkerService(rpc.WorkerServiceServicer):
    """Answers reports."""

    def __init__(self, jobs: JobManager) -> None:
        self._jobs = jobs
        #: Until when each worker counts as unaware.
        self._unaware: dict[str, float] = {}
        self._heard_at: dict[str, float] = {}

    async def Report(self, request: pb.ReportRequest, context: Context) -> pb.ReportResponse:
        """Keep the output, pass the report to the running job, and name that job."""
        jobs, run = self._jobs, self._jobs.run
        if run is not None and not self._may_run(run.job_id, context):
            run = None
        if request.output and self._may_run(request.job_id, context):
            # This comes first, so that a client has all output when it sees the end of the job.
            output = jobs.outputs.of(request.job_id)
            output.take(request, run.shows if run is not None and run.job_id == request.job_id else output.was_shown)
        response = pb.ReportResponse(pause_s=min(max(PAUSE_S, _PAUSE_EACH_S * len(jobs.sessions)), _LONGEST_PAUSE_S))
        if run is not None and run.phase not in _ENDED and (record := jobs.job_list.get(run.job_id)) is not None:
            response.job_id, response.attempt = run.job_id, record.submitted_at
            if (request.job_id, request.attempt) != (response.job_id, response.attempt):
                response.job_json = run.job.to_json()
            # Without an attempt, the worker only asks about the job or sends its output.
            idle = pb.ReportRequest(worker=request.worker, host=request.host)
            run.instruct(request if request.attempt else idle, response)
        record = jobs.job_list.get(request.job_id)
        if record is not None and to_word(pb.JobState, (summary := summarise(jobs, record)).state) in _ENDED:
            response.ended.CopyFrom(pb.JobEnded(job_id=record.job_id, status=summary.state, reason=summary.reason))
        self._note_awareness(request, response)
        return response

    def _may_run(self, job_id: str, context: Context) -> bool:
        """Return whether a worker may hear of a job. A member must not run, end or speak for another's script."""
        record, key = self._jobs.job_list.get(job_id), identity_of(context)
        if record is None or key.role != "member" or key.name == record.key:
            return True
        run = self._jobs.run
        return run is not None and run.job_id == job_id and not run.job.is_script

    def _note_awareness(self, request: pb.ReportRequest, response: pb.ReportResponse) -> None:
        now = time.monotonic()
        if request.worker and now > self._heard_at.get(request.worker, now) + _GAP_S:
            self._unaware[f"the client on {request.host}"] = now + _RECONNECT_S
        self._heard_at[request.worker] = now
        if not request.worker:
            response.unaware.extend(name for name, until in self._unaware.items() if until > now)
        elif response.job_id:
            # A worker whose processes have all ended may be leaving.
            has_ended = request.refusal or (
                request.processes and all(p.HasField("exit_status") for p in request.processes)
            )
            self._unaware[request.worker] = now + (_LONGEST_PAUSE_S if has_ended else SILENT_S)
        else:
            self._unaware.pop(request.worker, None)
