"""Workers that compute differently are noticed, and workers that compute alike cause no warning."""

from __future__ import annotations

import json
import logging
import platform

import numpy as np
import pytest

import paramserver as ps
from paramserver.worker.blas_threads import blas_name
from tests.support.processes.cluster import DEADLINE_S, Cluster
from tests.support.workloads.regression import data, job

pytestmark = pytest.mark.skipif(
    platform.machine() != "x86_64" or "openblas" not in blas_name() or "Nehalem" in blas_name(),
    reason="needs OpenBLAS on a recent x86 processor",
)

WARNING = "workers compute differently"


@pytest.mark.long
def test_two_different_kernels_in_one_job_give_one_warning_and_a_note_in_the_result(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    data(cluster.folder)
    control = cluster.server()
    cluster.worker(control, "new", "--shards", "0", "--processes", "2")
    with monkeypatch.context() as patch:
        patch.setenv("OPENBLAS_CORETYPE", "Nehalem")
        cluster.worker(control, "old", "--shards", "1")
    control.joined("new", "old")
    _, said = cluster.run("cli", "status", "--verbose", "--server", control.address)
    assert f"old: Linux x86_64, openblas Nehalem; paramserver {ps.__version__}, Python " in said
    assert f"new: Linux x86_64, {blas_name().partition(' ')[0]}" in said
    assert f"numpy {np.__version__}" in said

    def train(run: str, mode: str) -> ps.Result:
        wanted = ps.Job.from_dict(job(data__shards=2, train__steps=20, train__mode=mode))
        return ps.train(wanted, server=control.address, base=cluster.folder, run=cluster.folder / run)

    with caplog.at_level(logging.WARNING):
        result = train("sync", "sync")
        # The result of this job depends on timing anyway.
        unpromised = train("async", "async")
    assert (result.status, len(result.platforms)) == ("done", 2)
    assert all(word in result.unrepeatable for word in (WARNING, "old has", "new has", "Nehalem"))
    assert [message for message in caplog.messages if WARNING in message] == [result.unrepeatable]
    assert cluster.logs().count(WARNING) == 1
    assert json.loads((cluster.folder / "sync/result.json").read_text())["unrepeatable"] == result.unrepeatable
    assert train("sync", "sync").unrepeatable == result.unrepeatable
    assert (len(unpromised.platforms), unpromised.unrepeatable) == (2, "")


@pytest.mark.exhaustive
@pytest.mark.parametrize("kernel", ["", "Nehalem"])
def test_a_job_that_continues_after_a_restart_is_compared_with_its_earlier_workers(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, kernel: str
) -> None:
    data(cluster.folder)

    def train(steps: int, **where: object) -> ps.Result:
        wanted = ps.Job.from_dict(job(train__steps=steps))
        return ps.train(wanted, base=cluster.folder, run=cluster.folder / "run", **where)  # type: ignore[arg-type]

    assert len(train(5, workers=0).platforms) == 1
    control = cluster.server()
    if kernel:
        monkeypatch.setenv("OPENBLAS_CORETYPE", kernel)
    worker = cluster.worker(control, "later", "--once")
    result = train(10, server=control.address)
    assert (result.steps, WARNING in result.unrepeatable) == (10, bool(kernel))
    assert worker.wait(DEADLINE_S) == 0
