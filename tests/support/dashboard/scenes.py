"""Hand-written status replies of a server."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from paramserver.client.connection.status import JobSummary, Status
from paramserver.dashboard.overview import Overview, with_answer
from paramserver.v1 import paramserver_pb2 as pb


def worker(name: str, computing: float = 9, transfer: float = 0.5, waiting: float = 0.5, **fields: Any) -> Any:
    """Return a worker that has spent these seconds on 100 gradients."""
    times = {"computing_s": computing, "sending_s": transfer / 2, "receiving_s": transfer / 2, "waiting_s": waiting}
    return pb.WorkerStatus(
        **{"name": name, "state": pb.WORKER_STATE_READY, "pushes": 100, "shards": [0]} | times | fields
    )


def status(*workers: Any, mode: str = "sync", **fields: Any) -> Status:
    """Return the status of a job at step 100 of 1000."""
    job = f'{{"task": {{"use": "mlp"}}, "train": {{"mode": "{mode}"}}}}'
    usual = {
        "job_id": "j",
        "job_json": job,
        "state": pb.JOB_STATE_TRAIN,
        "clock": [100],
        "step": 100,
        "total_steps": 1000,
    }
    return Status(pb.StatusResponse(**usual | {"version": 100, "seconds": 10.0, "workers": workers} | fields))


def seen(*answers: Status, timeline: Any = None, jobs: Sequence[Any] = (), view: Overview | None = None) -> Overview:
    """Return the view after these replies, which arrive one second apart."""
    view = view or Overview(server="server:50051")
    for answer in answers:
        view = with_answer(view, answer, timeline or pb.TimelineResponse(), [*map(JobSummary, jobs)], view.now + 1)
    return view
