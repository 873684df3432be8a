"""Crafted snapshots and archives, sent to a real server with plain gRPC calls, harm nobody else."""

from __future__ import annotations

import hashlib
import io
import json
import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from functools import reduce
from operator import getitem
from typing import Any

import grpc
import pytest
from rich.console import Console

from paramserver.cli.status_json import summary
from paramserver.client.progress.live import render
from paramserver.client.progress.view import View
from paramserver.models.files.archive import archive_chunks
from paramserver.training.client import RunClient
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1.paramserver_pb2_grpc import ControlServiceStub, FileServiceStub, KeyServiceStub, WorkerServiceStub
from paramserver.wire.job.schema import Job
from paramserver.wire.limits import MAX_COUNT
from paramserver.wire.transport.grpc_channels import open_channel
from tests.support.processes.cluster import DEADLINE_S, Cluster, until
from tests.support.projects import FILES, job_in, write
from tests.support.security.archives import HOSTILE
from tests.support.storage.continuation import beginning, job_of, trained
from tests.support.storage.snapshot_chunks import as_chunk, taken_apart
from tests.support.workloads import regression

pytestmark = pytest.mark.ci

NUMBERS = [0, -1, MAX_COUNT, 2**64, str(2**64), str(2**64 - 1), 1e308, math.nan, math.inf]
EXTREMES = [*NUMBERS, None, "x" * 10**4, "\ud800", [], [[]], {"1": 0}, {"-1": 1}, {str(MAX_COUNT): 1}]


@pytest.fixture(autouse=True)
def project(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(cluster.folder / "cache"))
    write(cluster.folder / "project", FILES)
    monkeypatch.chdir(cluster.folder / "project")


def paths(value: Any) -> Iterator[tuple[Any, ...]]:
    """Yield the path of every value in JSON. Of a list of records, the last one stands for all."""
    items = [*value.items()] if isinstance(value, dict) else [*enumerate(value)] if isinstance(value, list) else []
    for key, each in items[-1:] if isinstance(value, list) and value and isinstance(value[0], dict) else items:
        yield (key,)
        yield from ((key, *rest) for rest in paths(each))


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("kind", "stop_at"), [("tables", 4), ("lbfgs", None)])
def test_a_snapshot_with_any_extreme_value_is_refused_or_works(
    cluster: Cluster, kind: str, stop_at: int | None
) -> None:
    snapshot = replace(trained(beginning(job_of(kind, 5)), stop_at), platforms=[("a", "b", "c", "d")])
    control, outcomes = cluster.server(), Counter[str]()
    stub, (original, arrays) = control.stub, taken_apart(snapshot)

    def attempt(record: dict[str, Any], job_id: str) -> str:
        first = pb.ResumeRequest(job=pb.SubmitRequest(job_id=job_id, job_json=snapshot.job.to_json()))
        try:
            stub.Resume(iter([first, pb.ResumeRequest(chunk=as_chunk(record, arrays))]), timeout=DEADLINE_S)
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.INVALID_ARGUMENT:
                raise
            return "refused"
        status = control.status()
        assert status.job_id == job_id
        if status.state == "train":
            stub.Stop(pb.StopRequest(job_id=job_id), timeout=DEADLINE_S)
        Console(file=io.StringIO()).print(render(View(status)))
        json.dumps(summary(status))
        stub.ListJobs(pb.ListJobsRequest(), timeout=DEADLINE_S)
        stub.Timeline(pb.TimelineRequest(), timeout=DEADLINE_S)
        control.finish()
        list(stub.Pull(pb.PullRequest(), timeout=DEADLINE_S))
        return "works"

    assert attempt(original, "original") == "works"
    for *parents, last in paths(original):
        for value in EXTREMES:
            reduce(getitem, parents, record := json.loads(json.dumps(original)))[last] = value
            try:
                outcomes[attempt(record, f"j{outcomes.total()}")] += 1
            except Exception as error:
                pytest.fail(f"{parents} {last} = {value!r:.30}: {error!r}")
    assert min(outcomes["works"], outcomes["refused"]) > 100


def test_a_job_with_a_hostile_archive_fails_and_the_worker_takes_the_next_one(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """tests/models/files/test_archive.py covers the other kinds of hostile archive."""
    control = cluster.server("127.0.0.1:0", "--state", "state")
    cluster.worker(control, "w", "--accept-code")
    key = KeyServiceStub(control.channel).AddKey(pb.AddKeyRequest(name="mallory", role="member")).key
    monkeypatch.setenv("PARAMSERVER_KEY", key)
    job = job_in(cluster.folder / "project")
    with open_channel(control.address) as channel, RunClient(control.address) as client:
        for number, fault in enumerate(["parent", "absolute"]):
            data, job_id = HOSTILE[fault](), f"../../{number}"
            FileServiceStub(channel).WriteProject(archive_chunks(job_id, data))
            job_json = job.with_archive(hashlib.sha256(data).hexdigest(), b"").to_json()
            ControlServiceStub(channel).Submit(pb.SubmitRequest(job_id=job_id, job_json=job_json))
            until(lambda job_id=job_id: client.status(job_id).state == "failed", "the job to fail")
            assert "the archive of the job's files is refused" in client.status(job_id).reason, fault
    assert not (cluster.folder / "cache").exists()
    with RunClient(control.address) as client:
        client.submit(Job.from_dict(regression.job(data__source="builtin:linear", train__steps=2)))
        *_, last = client.watch()
    assert last.state == "done"


def test_the_output_of_a_job_cannot_control_the_terminal_of_its_reader(cluster: Cluster) -> None:
    (control := cluster.server()).submit(regression.job(), "job")
    output = pb.Output(number=1, stream=pb.Output.STREAM_STDOUT, data="\x1b]52;c;eA==\x07\x9b2J\n".encode())
    WorkerServiceStub(control.channel).Report(pb.ReportRequest(worker="w", job_id="job", output=[output]))
    assert cluster.run("cli", "logs", "--server", control.address) == (0, r"\x1b]52;c;eA==\x07\x9b2J" + "\n")
