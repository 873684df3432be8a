"""`paramserver plan` runs short trials and recommends a set-up. No test depends on the speed of the machine."""

from __future__ import annotations

import json
import signal
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import paramserver as ps
from paramserver.cli.app import main
from paramserver.lab.planner import planning
from paramserver.lab.trials import runner
from paramserver.lab.trials.trial import Trial
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import Busy, NotFinite, NotReady
from tests.support.jobs import make_job

JOB = """
[task]
use = "softmax_regression"

[data]
source = "builtin:digits"

[train]
steps = 50

[optimizer]
name = "sgd"
learning_rate = 0.1
"""


def long_job() -> ps.Job:
    return make_job(
        data={"shards": 2, "batch_size": 32, "batch_of": "shard"},
        train={"steps": 10**6},
        optimizer={"learning_rate": 0.01},
    )


@pytest.fixture
def made_up_trials(monkeypatch: pytest.MonkeyPatch) -> None:
    """Trials of a job with 1,000 steps on a busy machine, where four workers are fastest and `async` diverges."""

    def run_in_real_time(method: str, job: ps.Job, *_: object, workers: int) -> Trial:
        if job.train.mode == "async":
            raise NotFinite("the loss is nan")
        step_s = {0: 1.0, 2: 0.6, 4: 0.4, 8: 0.5}[workers]
        # Twice the batch learns twice as much in a step.
        pace = job.optimizer.learning_rate / 0.01
        curve = [(step * step_s, -step * pace) for step in range(1, 101)]
        return Trial(
            method, 0, 0, 0, 0, 0, 0, 0, -95.5 * pace, 0, "", curve, start_s=workers, total_steps=1000, running=0.4
        )

    monkeypatch.setattr(planning, "run_in_real_time", run_in_real_time)


@pytest.mark.usefixtures("made_up_trials")
def test_workers_are_doubled_until_they_no_longer_help_and_other_settings_are_tried_with_the_fastest() -> None:
    plan = ps.plan(long_job(), workers=64)
    assert {each.title: each.seconds for each in plan.set_ups} == pytest.approx(
        {
            "one process": 1000,
            "2 workers": 2 + 600,
            "4 workers": 4 + 400,
            "8 workers": 8 + 500,
            "one process, twice the batch": 538,
            "4 workers, twice the batch": 4 + 215,
            "4 workers, async": float("inf"),
        },
        rel=0.01,
    )
    # Four shards of 16 rows have the batch of two shards of 32 rows.
    assert plan.best.changes == {"data.shards": 4, "data.batch_size": 32, "optimizer.learning_rate": 0.02}
    text = str(plan)
    assert "Use 4 workers, twice the batch. Change these lines" in text
    assert text.endswith("    learning_rate = 0.02\n\nThen run:\n\n    paramserver train JOB.toml --workers 4")
    assert "Warning: one process had to wait for a core 60 % of the time" in text
    assert json.loads(json.dumps(plan.summary(), allow_nan=False))["set_ups"][-1]["note"] == "diverges"


def test_low_losses_of_pushes_do_not_make_up_for_a_poor_result(monkeypatch: pytest.MonkeyPatch) -> None:
    def run_in_real_time(method: str, job: ps.Job, *_: object, **_where: int) -> Trial:
        pace, final_loss = (10, 50.0) if job.train.mode == "async" else (1, 4.5)
        curve = [(step, max(0, 100 - step * pace)) for step in range(1, 101)]
        return Trial(method, 0, 0, 0, 0, 0, 0, 0, final_loss, 0, "", curve, total_steps=100)

    monkeypatch.setattr(planning, "run_in_real_time", run_in_real_time)
    steps = {each.recipe: each.steps for each in ps.plan(long_job(), workers=2).set_ups}
    # The async trial has made half as much progress.
    assert steps["async"] == pytest.approx(200, rel=0.1)


@pytest.mark.usefixtures("made_up_trials")
@pytest.mark.parametrize("limit_rate", [True, False])
def test_a_job_that_limits_its_own_rate_gets_no_advice_on_rates(limit_rate: bool) -> None:
    data, optimizer = {"source": "builtin:linear", "batch_size": 32}, {"name": "sgd", "limit_rate": limit_rate}
    sections = {"task": {"use": "linear_regression"}, "data": data, "optimizer": optimizer | {"learning_rate": 0.01}}
    changes = {each.recipe: each.changes for each in ps.plan(ps.Job.from_dict(sections), workers=2).set_ups}
    assert ("optimizer.learning_rate" in changes["twice the batch"]) != limit_rate
    assert "optimizer.learning_rate" not in changes["async"]


def test_a_trial_has_a_few_steps_despite_its_time_limit_and_reports_the_loss_of_its_result() -> None:
    trial = runner.run_in_real_time("one process", long_job(), 1e-4, workers=0)
    assert runner.MIN_TRIAL_STEPS <= len(trial.curve) == trial.updates < trial.total_steps == 10**6
    assert trial.seconds == trial.curve[-1][0]
    result = ps.train(long_job(), steps=trial.updates, workers=0)
    assert trial.score == pytest.approx(result.evaluate(result.job.data.source)["rmse"] ** 2, rel=1e-4)


def test_ctrl_c_is_not_mistaken_for_the_end_of_a_trial(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner._Recorder, "add", lambda *_: signal.raise_signal(signal.SIGINT))
    with pytest.raises(KeyboardInterrupt):
        ps.plan(long_job())


@pytest.mark.long
def test_the_command_measures_real_workers(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "job.toml").write_text(JOB)
    with pytest.raises(SystemExit, match="0"):
        main(["plan", str(tmp_path / "job.toml"), "--workers", "2", "--json"])
    found = json.loads(capsys.readouterr().out)
    by_title = {each["title"]: each for each in found["set_ups"]}
    assert by_title[found["best"]]["note"] == "chosen"
    assert by_title["2 workers"]["start_s"] > 0
    assert by_title["2 workers"]["steps"] == 50
    # Each shard updates the parameters with a quarter of the learning rate, so they learn about as much in a step.
    assert by_title["2 workers, async"]["steps"] == pytest.approx(50, rel=0.5)


@pytest.mark.long
def test_the_workers_of_a_server_are_measured_but_no_running_job_is_disturbed(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("LOSS_TRIAL_S", "SPEED_TRIAL_S"):
        monkeypatch.setattr(planning, name, 0.2)
    with ps.LocalCluster(2) as cluster, ps.Client(cluster.address) as client:
        cluster.wait_for_workers(client)
        plan = ps.plan(long_job(), server=cluster.address)
        by_title = {each.title: each for each in plan.set_ups}
        larger = {"one process, twice the batch", "2 workers, twice the batch"}
        assert by_title.keys() == {"one process", "2 workers", "2 workers, async", *larger}
        text = str(replace(plan, best=by_title["2 workers"]))
        assert f"Use 2 workers:\n\n    paramserver train JOB.toml --server {cluster.address}" in text
        assert client.status().cause == "time"

        with monkeypatch.context() as patch:
            patch.setattr(planning, "has_large_data", lambda *_: True)
            assert [each.workers for each in ps.plan(long_job(), server=cluster.address).set_ups] == [2, 2, 2]

        def submit_theirs(title: str) -> None:
            if title == "2 workers":
                client.submit(long_job(), name="theirs")

        # Another user's job starts between two trials.
        with pytest.raises(Busy, match=r"runs job theirs of .*: repeat this when the job has ended"):
            ps.plan(long_job(), server=cluster.address, progress=submit_theirs)
        status = client.status()
        assert not status.waiting_jobs
        assert (status.name, status.state in ("statistics", "initialise", "train")) == ("theirs", True)


def test_a_server_without_workers_is_refused(control: tuple[Any, str]) -> None:
    service, address = control
    service.script["Status"] = [lambda *_: pb.StatusResponse(state=pb.JOB_STATE_IDLE)]
    with pytest.raises(NotReady, match=r"has no workers: start some with `paramserver work --server 127.0.0.1:\d+`"):
        ps.plan(long_job(), server=address)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"workers": 0}, "workers is 0, allowed are 1 and more"),
        ({"workers": 2, "server": "127.0.0.1:1"}, "workers is 2, but a plan for a server uses the server's workers"),
    ],
)
def test_wrong_numbers_of_workers_are_refused(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ps.RequestError, match=message):
        ps.plan(long_job(), **arguments)
