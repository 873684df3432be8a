"""The worker's loop: reads the output of its processes, reports to the server, and does what the answers say."""

from __future__ import annotations

import json
import signal
import time
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Self

from paramserver.system.processes import pipe_selector
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotAllowed, ProtocolError
from paramserver.wire.logs import report_error
from paramserver.wire.transport.handshake import check_key
from paramserver.worker.options import WorkerOptions
from paramserver.worker.supervision.context import WorkerContext, in_background
from paramserver.worker.supervision.job_files import JobProcess
from paramserver.worker.supervision.pipes import read_pipes
from paramserver.worker.supervision.reports import Reports

if TYPE_CHECKING:
    from paramserver.wire.job.schema import Job
    from paramserver.worker.supervision.script import Script

#: The processes of a script end if the server has not named their job for this long.
ORPHAN_TIMEOUT_S = 600.0

#: How long an exiting worker waits for the server to accept its last output.
_LAST_REPORT_TIMEOUT_S = 1.0

#: The normal polling interval.
_POLL_INTERVAL_S = 0.05
#: The polling interval while a response is expected.
_FAST_POLL_INTERVAL_S = 0.005


def report_exit_status(ended: pb.JobEnded) -> int:
    """Return the exit status of a worker with `--once`, and print the reason for a failure."""
    if ended.status in (pb.JOB_STATE_DONE, pb.JOB_STATE_STOPPED):
        return 0
    report_error(f"job {ended.job_id}: {ended.reason}")
    return 1


class WorkerSupervisor(AbstractContextManager["WorkerSupervisor"]):
    """Gives each job new processes, restarts those that die, and ends them with their job.

    For job files it keeps one `JobProcess` ready, which connects to the server by itself. For a script it starts the
    processes that `Script` describes. Call `run`, or use it as a context manager, which runs it in a thread.

    Invariants:
        - No code of a job runs in this process, and no process runs the code of two jobs.
        - A report describes a state, so any number of them may be lost or repeated.
        - No child outlives `run`.

    Args:
        job: the id of the only job to run, and that job, which is a script. What the server says about its command
            is ignored.
        key: the key of the run, instead of the user's.
    """

    def __init__(self, options: WorkerOptions, *, job: tuple[str, Job] | None = None, key: str = "") -> None:
        self._reports = Reports(options.server, options.name, key)
        self._pipes = pipe_selector()
        self._context = WorkerContext(
            options, key, is_embedded=job is not None, pipes=self._pipes, reports=self._reports
        )
        self._once = options.once
        self._only_job_id = "" if job is None else job[0]
        self._only_job = None if job is None else job[1]
        self._job_process: JobProcess | None = None
        self._script: Script | None = None
        #: The last job and attempt that the server has named.
        self._last_attempt = ("", 0.0)
        #: When the server last named the script's job as the running one.
        self._job_confirmed_at = time.monotonic()
        #: Why the last job could not be prepared; usually empty.
        self._refusal = ""
        self._is_stopped = False
        #: The exit status; None until the worker has a reason to end.
        self._status: int | None = None
        self._running: Future[int] = Future()

    def __enter__(self) -> Self:
        self._running = in_background(self.run)
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        wait([self._running])

    def check(self) -> None:
        """Raise the error with which the worker's thread has ended, if there is one."""
        if self._running.done():
            self._running.result()

    def stop(self) -> None:
        """Make `run` end the processes and return. A signal handler or another thread may call this."""
        self._is_stopped = True

    def run(self) -> int:
        """Work until `stop` is called or the options say so; return the exit status.

        Raises:
            ParamserverError: if the server refuses the key or the protocol, or the job process dies too often.
        """
        if self._only_job is None:
            self._job_process = JobProcess(self._context)
        try:
            while not self._is_stopped and self._status is None:
                self._poll(is_ending=False)
                if self._job_process is None and self._reports.error is not None:
                    self._check_refusal()
        finally:
            self._end()
        if self._status is not None:
            return self._status
        # With `--once`, exit with a non-zero status, so that the scheduler starts a replacement.
        return 128 + signal.SIGTERM if self._once else 0

    def _poll(self, is_ending: bool) -> None:
        if self._reports.is_full and self._reports.is_waiting:
            time.sleep(_FAST_POLL_INTERVAL_S)
        else:
            read_pipes(
                self._pipes, _FAST_POLL_INTERVAL_S if self._reports.is_waiting or is_ending else _POLL_INTERVAL_S
            )
        if self._is_stopped and not is_ending:
            # Skip supervision: a scheduler signals all processes at once, and those exits are not failures.
            return
        status = None if self._job_process is None else self._job_process.supervise(is_ending)
        if self._status is None:
            self._status = status
        if self._script is not None and time.monotonic() > self._job_confirmed_at + ORPHAN_TIMEOUT_S:
            self._script.end()
        if self._script is not None and not self._script.supervise():
            self._script = None
            self._last_attempt = ("", 0.0)
            self._reports.send_soon()
        answered = self._reports.exchange(self._report)
        if answered is not None and not is_ending:
            self._on_response(*answered)

    def _report(self) -> pb.ReportRequest:
        if self._job_process is not None and self._job_process.job_id and self._script is None:
            return pb.ReportRequest(job_id=self._job_process.job_id, attempt=self._job_process.attempt)
        if self._script is not None:
            return self._script.report()
        return pb.ReportRequest(
            job_id=self._only_job_id or self._last_attempt[0], attempt=self._last_attempt[1], refusal=self._refusal
        )

    def _on_response(self, request: pb.ReportRequest, response: pb.ReportResponse) -> None:
        script = self._script
        if self._job_process is not None:
            self._job_process.on_response(request, response)
        is_over = response.HasField("ended")
        if is_over and self._once and self._is_last_job(request.job_id):
            self._status = report_exit_status(response.ended)
        elif script is not None:
            if response.job_id == script.job_id and not is_over:
                self._job_confirmed_at = time.monotonic()
                script.on_response(response)
            elif (is_over and request.job_id == script.job_id) or response.job_id:
                script.end()
        elif response.job_json and self._only_job_id in ("", response.job_id):
            try:
                self._refusal = ""
                self._begin_job(response)
            except Exception as error:
                # Refuse the job instead of crashing, so that the worker survives for the next one.
                self._last_attempt = (response.job_id, response.attempt)
                self._refusal = f"the job cannot start: {error!r}"
                self._context.log(f"job {response.job_id}: {self._refusal}")

    def _is_last_job(self, job_id: str) -> bool:
        """Return whether a worker with `--once` ends with this job. A responsive job process decides that itself."""
        if self._script is not None:
            return job_id == self._script.job_id
        process = self._job_process
        return process is not None and process.job_id == job_id and process.is_overdue

    def _begin_job(self, response: pb.ReportResponse) -> None:
        is_script = self._only_job is not None or "script" in json.loads(response.job_json)
        if is_script and self._job_process is not None and self._job_process.job_id:
            # Wait until the previous job's process has exited.
            return
        self._last_attempt = (response.job_id, response.attempt)
        self._job_confirmed_at = time.monotonic()
        if not is_script:
            return
        # Import lazily: these modules load numpy, which would slow down the start of every worker.
        from paramserver.wire.job.schema import Job
        from paramserver.worker.supervision.script import Script

        job = self._only_job or Job.from_json(response.job_json)
        self._script = Script(self._context, *self._last_attempt, job, is_trusted=self._only_job is not None)
        self._script.on_response(response)

    def _check_refusal(self) -> None:
        """Raise an error if the server refuses the key or the protocol. Usually the job process does this."""
        if isinstance(self._reports.error, NotAllowed | ProtocolError):
            raise self._reports.error
        if self._reports.address and self._script is None:
            check_key(self._reports.address)

    def _end(self) -> None:
        if self._script is not None:
            self._script.end()
        if self._job_process is not None:
            self._job_process.end()
        while self._script is not None or (self._job_process is not None and self._job_process.alive):
            self._poll(is_ending=True)
        deadline = time.monotonic() + _LAST_REPORT_TIMEOUT_S
        while self._reports.unsent and self._reports.error is None and time.monotonic() < deadline:
            self._reports.send_soon()
            self._poll(is_ending=True)
        self._reports.close()
        self._pipes.close()
