"""A faulty job never ends a worker process. The worker reports a failure."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.models.loading.access import Access
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from paramserver.wire.transport.features import PROTOCOL
from paramserver.worker.identity import WorkerIdentity
from paramserver.worker.session import WorkerSession
from tests.worker.scripted_server import ScriptedStream

JOB = Job.from_dict({"task": {"use": "linear_regression"}, "data": {"source": "builtin:linear", "standardize": True}})
STATISTICS = pb.Assignment(kind=pb.Assignment.KIND_STATISTICS)


def failures(*messages: pb.TrainResponse, job_json: str = JOB.to_json(), base: Path = Path()) -> list[str]:
    """Return the failures that a worker reports after it received these messages about a job, and then work."""
    stream: Any = ScriptedStream(
        [
            pb.TrainResponse(welcome=pb.Welcome(protocol=PROTOCOL, chunk_bytes=1 << 20)),
            pb.TrainResponse(job=pb.JobStarted(job_id="j", job_json=job_json, heartbeat_s=100.0)),
            *messages,
            pb.TrainResponse(work=pb.Work(last=True, assignments=[STATISTICS])),
        ]
    )
    ends: list[pb.JobEnded] = []
    asyncio.run(WorkerSession(WorkerIdentity("w"), Access.unrestricted(base), on_end=ends.append).follow(stream))
    reasons = [message.failure.reason for message in stream.said if message.HasField("failure")]
    assert [end.reason for end in ends] == reasons
    return reasons


def test_a_job_of_a_newer_server_is_a_failure() -> None:
    newer = json.loads(JOB.to_json())
    newer["train"] = {"telepathy": True}
    [reason] = failures(job_json=json.dumps(newer))
    assert "unknown key 'train.telepathy'" in reason


def test_moments_that_are_not_finite_are_a_failure() -> None:
    stats = pb.TrainResponse(stats=pb.DatasetStats(rows=8, features=1), payload=np.array([1e160, np.inf]).tobytes())
    [reason] = failures(stats)
    assert "finite means" in reason


@pytest.mark.long
def test_texts_that_are_too_long_to_send_are_a_failure(tmp_path: Path) -> None:
    """The server would end the connection of each worker that sends them."""
    rows = [f"{number} {'x' * 80_000},{number} {'x' * 100_000},{number % 2}" for number in range(100)]
    (tmp_path / "long.csv").write_text("\n".join(["title,text,y", *rows]))
    job = JOB.model_copy(update={"data": JOB.data.model_copy(update={"source": "long.csv", "label": "y", "shards": 1})})
    [reason] = failures(job_json=job.to_json(), base=tmp_path)
    assert reason.startswith("the categories of column 'text' take 9.54 MiB; 16 MiB are allowed")


def test_parameters_that_no_worker_can_hold_are_a_failure() -> None:
    [reason] = failures(pb.TrainResponse(layout=pb.Layout(tensors=[pb.Tensor(name="w", shape=[2**50])])))
    assert reason.startswith("tensor 'w' has shape (1125899906842624,)")


def test_a_data_function_that_calls_exit_is_a_failure(tmp_path: Path) -> None:
    (tmp_path / "ends.py").write_text("def load():\n    raise SystemExit(3)\n")
    job = JOB.model_copy(update={"data": JOB.data.model_copy(update={"source": "ends.py:load"})})
    [reason] = failures(job_json=job.to_json(), base=tmp_path)
    assert reason == "the model or the data function ended the process: exit(3)"


def test_a_model_that_calls_exit_when_a_late_worker_creates_it_is_a_failure(tmp_path: Path) -> None:
    (tmp_path / "ends.py").write_text("class Model:\n    def __init__(self):\n        raise SystemExit(3)\n")
    job = JOB.model_copy(update={"task": JOB.task.model_copy(update={"use": "ends.py:Model"})})
    layout = pb.TrainResponse(layout=pb.Layout(tensors=[pb.Tensor(name="w", shape=[1])]))
    [reason] = failures(layout, job_json=job.to_json(), base=tmp_path)
    assert reason == "the model or the data function ended the process: exit(3)"
