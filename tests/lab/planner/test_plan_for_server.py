"""`paramserver plan --server` runs short trials on a running server, and never disturbs another user's job."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import paramserver as ps
from paramserver.cli.app import main
from paramserver.lab.planner import planning, trials
from paramserver.v1 import paramserver_pb2 as pb
from tests.jobs import make_job


@pytest.fixture(autouse=True)
def short_trials(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(planning, "LEARN_S", 0.2)
    monkeypatch.setattr(planning, "SPEED_S", 0.1)


@pytest.mark.long
def test_the_workers_of_a_server_are_measured_but_no_running_job_is_disturbed() -> None:
    job = make_job(data={"shards": 2, "batch_size": 32}, train={"steps": 10**6}, optimizer={"learning_rate": 0.01})
    with ps.LocalCluster(2) as cluster, ps.Client(cluster.address) as client:
        cluster.wait_for_workers(client)
        plan = ps.plan(job, server=cluster.address)
        by_title = {each.title: each for each in plan.set_ups}
        larger = {"one process, batch 64", "2 workers, batch 64"}
        assert by_title.keys() == {"one process", "2 workers", "2 workers, async", *larger}
        text = str(replace(plan, best=by_title["2 workers"]))
        assert f"Use the server's 2 workers:\n\n    paramserver train JOB.toml --server {cluster.address}" in text
        assert client.status().state == "stopped"

        theirs = client.submit(job, name="theirs")
        with pytest.raises(ps.Busy, match=r"runs job theirs of .*: repeat this when the job has ended"):
            ps.plan(job, server=cluster.address)
        # Another user's job may start between two trials.
        with pytest.raises(ps.Busy, match=r"job theirs of .* is running"):
            trials.on_server(job, 2, 0.1, cluster.address)
        status = client.status()
        assert not status.waiting_jobs
        assert (status.job_id, status.state in ("statistics", "initialise", "train")) == (theirs, True)


@pytest.mark.parametrize(
    ("workers", "message"),
    [
        (0, r"has no workers: start some with `paramserver work --server 127.0.0.1:\d+`"),
        (5, r"data.shards = 4, but the server at .* has 5 workers, and each needs a shard"),
    ],
)
def test_a_server_without_suitable_workers_is_refused(control: tuple[Any, str], workers: int, message: str) -> None:
    service, address = control
    status = pb.StatusResponse(
        state=pb.JOB_STATE_IDLE, workers=[pb.WorkerStatus(name=f"{each}") for each in range(workers)]
    )
    service.script["Status"] = [lambda *_: status]
    with pytest.raises((ps.NotReady, ps.RequestError), match=message):
        ps.plan(make_job(data={"shards": 4}), server=address)


@pytest.mark.parametrize("option", [["--workers", "2"], ["--network", "1Gbit"], ["--latency", "1ms"]])
def test_a_server_has_its_own_workers_and_network(
    option: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "job.toml").write_text('[task]\nuse = "linear_regression"\n[data]\nsource = "builtin:linear"\n')
    with pytest.raises(SystemExit, match="2"):
        main(["plan", str(tmp_path / "job.toml"), "--server", "127.0.0.1:1", *option])
    assert "leave out --workers, --network and --latency" in capsys.readouterr().err
