"""When the client copies a snapshot, and how it abandons a copy."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.client.connection.status import Status
from paramserver.training.runs import snapshot_copy
from paramserver.training.runs.snapshot_copy import CopyBudget, SnapshotCopier
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import Unreachable
from paramserver.wire.job.schema import Job

MB = 10**6


def copies(statuses: list[pb.StatusResponse], nbytes: int, every_s: float = 1.0) -> list[int]:
    """Return the seconds at which copies of `nbytes` begin, if there is one status a second."""
    budget, found = CopyBudget(every_s, 0.0), []
    for now, status in enumerate(map(Status, statuses)):
        budget.observe(status)
        if budget.is_due(status, now):
            budget.begin(status, now)
            budget.spend(nbytes)
            found.append(now)
    return found


@pytest.mark.parametrize("counter", ["bytes_sent", "bytes_received", "bytes_shared"])
def test_copies_take_two_percent_of_the_traffic(counter: str) -> None:
    statuses = [pb.StatusResponse(snapshot_bytes=12 * MB) for _ in range(100)]
    for second, status in enumerate(statuses):
        setattr(status, counter, 20 * MB * second)
    assert copies(statuses, 12 * MB) == [30, 60, 90]


def test_a_size_that_was_estimated_too_low_is_corrected() -> None:
    statuses = [pb.StatusResponse(snapshot_bytes=MB, bytes_sent=20 * MB * second) for second in range(100)]
    assert copies(statuses, 12 * MB) == [3, 60, 90]


def test_a_tiny_model_is_copied_at_once_then_at_intervals_and_at_the_end() -> None:
    statuses = [pb.StatusResponse(snapshot_bytes=5000, state=pb.JOB_STATE_TRAIN) for _ in range(70)]
    statuses[-1].state = pb.JOB_STATE_DONE
    assert copies(statuses, 5000, every_s=30) == [0, 30, 60, 69]


def test_an_interrupted_client_does_not_wait_for_a_call_that_cannot_be_cancelled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_reading, is_released, has_cancelled = threading.Event(), threading.Event(), threading.Event()

    class StuckCall:
        def __iter__(self) -> Iterator[object]:
            is_reading.set()
            is_released.wait()
            raise Unreachable("cancelled")

        def cancel(self) -> None:
            is_released.wait(40)
            has_cancelled.set()

    monkeypatch.setattr(snapshot_copy, "CANCEL_TIMEOUT_S", 0.01)
    client: Any = SimpleNamespace(address="127.0.0.1:1", read_snapshot=lambda _job_id: StuckCall())
    job = Job.from_dict({"task": {"use": "linear_regression"}, "data": {"source": "builtin:linear"}})
    try:
        with suppress(KeyboardInterrupt), SnapshotCopier(client, job, tmp_path) as copier:
            copier.update(Status(pb.StatusResponse(version=1, state=pb.JOB_STATE_TRAIN)))
            assert is_reading.wait(40)
            raise KeyboardInterrupt
        assert not has_cancelled.is_set()
    finally:
        is_released.set()
