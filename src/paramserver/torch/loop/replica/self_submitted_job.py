"""Stands in for the client and the worker if a running program, such as a notebook, calls `join(server=…)`."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from contextlib import suppress

import grpc

from paramserver.client.connection.internal import InternalClient
from paramserver.client.connection.retry import OUTAGE_TIMEOUT_S, open_channel
from paramserver.client.script import script_job_id
from paramserver.torch.loop.replica.peers import FellBehind
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1.paramserver_pb2_grpc import WorkerServiceStub
from paramserver.wire.errors import JobFailed, ParamserverError, Unreachable
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import enum_name
from paramserver.wire.transport.address import Server

_RPC_TIMEOUT_S = 5.0
_REPORT_INTERVAL_S = 0.1


class SelfSubmittedJob:
    """Submits a job that has one loop, and reports this process to the server until `close`.

    Args:
        name: the name of this process.
        fail: called in a thread, with the reason why this process cannot continue.
    """

    def __init__(self, server: Server, job: Job, name: str, fail: Callable[[ParamserverError], None]) -> None:
        assert job.script is not None
        self._job = job
        self._job_name = job.script.name
        self._fail = fail
        self._client = InternalClient(server, OUTAGE_TIMEOUT_S)
        self.job_id = script_job_id(job, self._client.address)
        self._client.submit(job, job_id=self.job_id, name=self._job_name)
        self._report = pb.ReportRequest(worker=name, host=socket.gethostname(), planned=1)
        self._report.processes.add(name=name)
        self._status: int | None = None
        self._is_closed = threading.Event()
        self._is_known = threading.Event()
        self._thread = threading.Thread(target=self._run, name="paramserver-reports", daemon=True)
        self._thread.start()
        # Wait for the server to acknowledge a report, since it admits only reported processes. The wait has a timeout,
        # because the job may still be queued.
        self._is_known.wait(_RPC_TIMEOUT_S)

    def _run(self) -> None:
        with open_channel(self._client.address) as channel:
            stub = WorkerServiceStub(channel)  # type: ignore[no-untyped-call]
            while not self._is_closed.wait(_REPORT_INTERVAL_S):
                try:
                    self._on_answer(stub.Report(self._report, timeout=_RPC_TIMEOUT_S))
                except (grpc.RpcError, Unreachable):
                    pass
                except ParamserverError as error:
                    self._fail(error)
            self._report.processes[0].exit_status = self._status or 0
            with suppress(grpc.RpcError):
                stub.Report(self._report, timeout=_RPC_TIMEOUT_S, wait_for_ready=True)

    def _on_answer(self, answer: pb.ReportResponse) -> None:
        process = self._report.processes[0]
        process.is_main = answer.main == process.name
        if process.name in answer.restart:
            raise FellBehind(answer.restart[process.name])
        if answer.job_id == self.job_id:
            if self._report.job_id:
                self._is_known.set()
            self._report.job_id = self.job_id
            self._report.attempt = answer.attempt
        elif answer.HasField("ended") and self._ends_this_process(answer.ended):
            raise JobFailed(f"the job was {enum_name(pb.JobState, answer.ended.status)}: {answer.ended.reason}")
        elif not self._is_closed.wait(10 * _REPORT_INTERVAL_S):
            # Resubmit: the server has lost the job, or the job ended without this process. A queued job keeps its
            # position.
            self._client.submit(self._job, job_id=self.job_id, name=self._job_name)

    def _ends_this_process(self, ended: pb.JobEnded) -> bool:
        # If an interrupted program is started again at once, the job may fail for lack of processes just then.
        is_earlier_failure = ended.status == pb.JOB_STATE_FAILED and not self._is_known.is_set()
        return ended.status != pb.JOB_STATE_DONE and not is_earlier_failure

    def close(self, status: int) -> None:
        """Report the end of the loop to the server as if this process had exited with `status`."""
        self._status = status
        self._is_closed.set()
        self._thread.join(2 * _RPC_TIMEOUT_S)
        self._client.close()
