"""The server of a run knows who has yet to learn that the job has ended."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.server.rpc import worker_service
from paramserver.v1 import paramserver_pb2 as pb


def test_a_machine_that_was_cut_off_gets_time_for_its_client_too(monkeypatch: pytest.MonkeyPatch) -> None:
    jobs: Any = None
    service = worker_service.WorkerService(jobs)

    def report(at: float, worker: str = "", running: str = "") -> list[str]:
        monkeypatch.setattr(worker_service, "time", SimpleNamespace(monotonic=lambda: at))
        response = pb.ReportResponse(job_id=running)
        service._note_awareness(pb.ReportRequest(worker=worker, host=f"host-{worker}"), response)
        return list(response.unaware)

    report(0, "a", "job")
    report(0, "b", "job")
    report(1, "a")
    assert report(30) == ["b"]
    report(40, "b")
    assert report(50) == ["the client on host-b"]
    assert report(60) == []
