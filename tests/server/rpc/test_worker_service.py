"""The server of a run knows who has yet to learn that the job has ended."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.server.rpc import worker_service
from paramserver.v1 import paramserver_pb2 as pb


def test_a_worker_is_unaware_until_it_learns_of_the_end_or_stays_silent_for_a_minute(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    jobs: Any = None
    service = worker_service.WorkerService(jobs)

    def report(at: float, worker: str = "", running: str = "") -> list[str]:
        monkeypatch.setattr(worker_service, "time", SimpleNamespace(monotonic=lambda: at))
        response = pb.ReportResponse(job_id=running)
        service._note_awareness(pb.ReportRequest(worker=worker), response)
        return list(response.unaware)

    report(0, "a", "job")
    report(0, "b", "job")
    report(0, "c", "job")
    report(1, "a")
    assert report(30) == ["b", "c"]
    report(40, "b")
    assert report(50) == ["c"]
    assert report(60) == []
