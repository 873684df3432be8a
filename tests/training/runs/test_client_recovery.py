"""The client of a running server survives a server outage, a full disk and a refused call without losing the run."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest

from paramserver import Client, DataError, RequestError, train
from paramserver.training.client import RunClient
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import Unreachable
from paramserver.wire.job.states import to_enum
from tests.support.jobs import make_job
from tests.support.storage.file_size_limit import full

STEPS = 40


def accept_job(request: Any, _: grpc.ServicerContext) -> pb.SubmitResponse:
    return pb.SubmitResponse(job_id=request.job_id)


def resume_job(*_: Any) -> pb.ResumeResponse:
    return pb.ResumeResponse(resumed=True)


def refuse_job(_: Any, context: grpc.ServicerContext) -> Any:
    context.abort(grpc.StatusCode.ALREADY_EXISTS, "job other is running")


def unavailable(_: Any, context: grpc.ServicerContext) -> Any:
    context.abort(grpc.StatusCode.UNAVAILABLE, "gone")


def send_parameters(request: Any, _: grpc.ServicerContext) -> Iterator[pb.PullResponse]:
    layout = pb.Layout(tensors=[pb.Tensor(name="w", shape=[1]), pb.Tensor(name="b")])
    yield pb.PullResponse(job_id=request.job_id, layout=layout, dtype="float32", version=STEPS, payload=bytes(8))


def has_no_parameters(_: Any, context: grpc.ServicerContext) -> Any:
    context.abort(grpc.StatusCode.NOT_FOUND, "the parameters are not initialised yet")


def watch_reply(state: str, job_id: str = "", steps: int = 0) -> Any:
    """Return a handler for Watch. By default, it reports on the job that the client asks about."""

    def watch(request: Any, _: grpc.ServicerContext) -> Iterator[pb.WatchResponse]:
        status = pb.StatusResponse(
            job_id=job_id or request.job_id, state=to_enum(pb.JobState, state), step=steps, total_steps=STEPS
        )
        status.submitted_by = "alice@vm"
        if state == "done":
            status.job_json = make_job().to_json()
            status.stats.CopyFrom(pb.DatasetStats(rows=10, features=1))
        yield pb.WatchResponse(status=status, points=[pb.Point(step=step + 1, loss=0.5) for step in range(steps)])

    return watch


def count_requests(service: Any, kind: type) -> int:
    return sum(isinstance(request, kind) for request in service.requests)


def test_a_long_outage_says_how_to_resume_and_the_run_resumes(
    control: tuple[Any, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    service, address = control
    monkeypatch.setattr("paramserver.training.train_call.RunClient", lambda address: RunClient(address, timeout_s=0.2))
    monkeypatch.setattr(Client, "absent_s", 0.5)
    run, job = tmp_path / "run", make_job()
    # The job has not made a step yet.
    service.script.update(Submit=[accept_job], Watch=[watch_reply("statistics"), unavailable])
    with pytest.raises(Unreachable, match=r"when the server is back: then run the same command again$"):
        train(job, server=address, run=run)
    assert json.loads((run / "result.json").read_text())["status"] == "interrupted"
    monkeypatch.undo()
    service.script.update(Resume=[resume_job], Watch=[watch_reply("done", steps=STEPS)], Pull=[send_parameters])
    assert train(job, server=address, run=run).steps == STEPS
    assert count_requests(service, pb.SubmitRequest) == 1


def test_a_full_disk_neither_stops_the_job_nor_loses_its_result(control: tuple[Any, str], tmp_path: Path) -> None:
    service, address = control
    run, job = tmp_path / "run", make_job()
    service.script.update(Submit=[accept_job], Watch=[watch_reply("done", steps=STEPS)], Pull=[send_parameters])
    with full(3000), pytest.raises(RequestError) as caught:
        train(job, server=address, run=run)
    assert str(caught.value).startswith("the job is done, but its results cannot be written: ")
    assert str(caught.value).endswith("; free some space, then run the same command again")
    service.script.update(Resume=[resume_job])
    assert train(job, server=address, run=run).status == "done"
    assert len((run / "history.jsonl").read_text().splitlines()) == STEPS
    assert (count_requests(service, pb.SubmitRequest), count_requests(service, pb.StopRequest)) == (1, 0)


def test_a_call_that_fails_leaves_the_files_of_the_user(tmp_path: Path) -> None:
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "thesis.txt").write_text("three years of work")
    with pytest.raises(DataError, match="the label is empty"):
        train("mlp", (np.ones((9, 2)), np.full(9, np.nan)), run=tmp_path, workers=0)
    assert [path.name for path in tmp_path.rglob("*")] == ["logs", "thesis.txt"]


@pytest.mark.usefixtures("new_interpreters")
def test_a_full_disk_at_the_start_is_reported_as_the_cause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.exit(1)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr("paramserver.training.runs.attempt.is_full", lambda _: True)
    run = tmp_path / "run"
    with pytest.raises(
        Exception, match=f"^the disk of {run} is full: free some space, then run the same command again\n"
    ):
        train(make_job(), workers=1, run=run)
