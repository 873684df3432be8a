"""A program that calls `join(server=…)` is not ended by the failure of its earlier start."""

from __future__ import annotations

from queue import Queue
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from paramserver.client.script import job_of
from paramserver.torch.loop.replica import self_submitted_job
from paramserver.v1 import paramserver_pb2 as pb


def test_a_failure_counts_only_once_the_server_has_accepted_the_process(monkeypatch: pytest.MonkeyPatch) -> None:
    def failed(reason: str) -> pb.ReportResponse:
        return pb.ReportResponse(ended=pb.JobEnded(job_id="j", status=pb.JOB_STATE_FAILED, reason=reason))

    running = pb.ReportResponse(job_id="j")
    answers = iter([running, failed("earlier"), running, running])
    stub = SimpleNamespace(Report=lambda *_, **__: next(answers, failed("now")))
    client = Mock(address="127.0.0.1:1")
    monkeypatch.setattr(self_submitted_job, "InternalClient", lambda *_: client)
    monkeypatch.setattr(self_submitted_job, "WorkerServiceStub", lambda _: stub)
    monkeypatch.setattr(self_submitted_job, "script_job_id", lambda *_: "j")
    monkeypatch.setattr(self_submitted_job, "_REPORT_INTERVAL_S", 0.001)
    errors = Queue[Exception]()
    job = self_submitted_job.SelfSubmittedJob(client.address, job_of("train.py", is_running=True), "a", errors.put)
    try:
        assert (str(errors.get(timeout=30)).endswith("now"), client.submit.call_count) == (True, 2)
    finally:
        job.close(0)
