"""`paramserver plan` runs short trials and recommends a set-up. No test depends on the speed of the machine."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

import paramserver as ps
from paramserver.cli.app import main
from paramserver.lab.planner import planning, trials
from paramserver.lab.planner.recipes import with_changes
from paramserver.lab.planner.trials import Trial
from paramserver.training.in_process.speed import SPEED_UP

JOB = """
[task]
use = "softmax_regression"

[data]
source = "builtin:digits"

[train]
steps = 200

[optimizer]
name = "sgd"
learning_rate = 0.1
"""


@pytest.fixture
def job_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(planning, "LEARN_S", 0.2)
    monkeypatch.setattr(planning, "SPEED_S", 0.1)
    path = tmp_path / "job.toml"
    path.write_text(JOB)
    return path


@pytest.fixture
def slow_workers(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, str]]:
    """Worker processes that need a second for each step."""
    calls: list[tuple[int, str]] = []

    def with_workers(_job: ps.Job, workers: int, _seconds: float, transport: str = "auto") -> Trial:
        calls.append((workers, transport))
        return Trial([ps.Point(step, step, 1.0 * step, 1.0, step) for step in range(1, 9)], 1.5)

    monkeypatch.setattr(trials, "with_workers", with_workers)
    return calls


@pytest.mark.long
def test_the_command_says_how_to_train_and_checks_it(job_file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="0"):
        main(["plan", str(job_file), "--workers", "1", "--check", "--json"])
    found = json.loads(capsys.readouterr().out)
    assert found["best"] in {each["title"] for each in found["set_ups"]}
    by_title = {each["title"]: each for each in found["set_ups"]}
    assert by_title["1 worker"]["start_s"] > by_title["one process"]["start_s"]
    assert len(found["measured_step_s"]) == 2
    assert min(found["measured_step_s"].values()) > 0


def test_a_trial_shorter_than_a_step_still_measures_steps(job_file: Path) -> None:
    job = with_changes(ps.Job.from_toml(job_file), {"train.steps": 10**6})
    assert len(trials.with_workers(job, 1, seconds=1e-6).points) >= trials.FEW_STEPS


@pytest.mark.long
def test_slow_workers_are_not_chosen(job_file: Path, slow_workers: list[tuple[int, str]]) -> None:
    plan = ps.plan(ps.Job.from_toml(job_file), workers=2)
    assert slow_workers == [(1, "auto"), (2, "auto"), (2, "auto")]
    assert plan.best.workers == 0
    by_title = {each.title: each for each in plan.set_ups}
    assert by_title["2 workers"].step_s == pytest.approx(1)
    assert by_title["2 workers"].seconds == pytest.approx(201.5)
    # Each shard updates the parameters with a quarter of the learning rate, so they learn about as much in a step.
    assert by_title["2 workers, async"].steps == pytest.approx(200, rel=0.5)
    assert "more workers do not pay" in str(plan)


@pytest.mark.long
def test_workers_on_other_machines_use_no_shared_memory_and_need_shards(
    job_file: Path, slow_workers: list[tuple[int, str]]
) -> None:
    network = ps.Network(bandwidth=1e6, latency_s=0.01)
    plan = ps.plan(ps.Job.from_toml(job_file), workers=8, network=network)
    assert {transport for _, transport in slow_workers} == {"stream"}
    [eight] = [each for each in plan.set_ups if each.title == "8 workers"]
    assert eight.shards == {"data.shards": 8}
    assert eight.step_s > 1
    assert "paramserver work --server FIRST:50051\n" in str(replace(plan, best=eight))


@pytest.mark.parametrize(
    ("changes", "best", "models", "command"),
    [
        ({}, "4 workers × 2 processes, 4 servers", 1.5, "srun -N4 paramserver run JOB.toml runs/first --server-per"),
        ({"wire.push": "bf16", "wire.pull": "bf16"}, "4 workers × 2 processes, 4 servers", 0.75, "--server-per"),
        # Every gradient is sent separately to a single server. With four machines, that would be 3 + 6 models.
        ({"train.refuse_norm": 1e6}, "2 workers × 2 processes", 1 + 2, "work --server FIRST:50051 --processes 2"),
    ],
)
def test_machines_use_their_cores_and_a_server_each_if_the_job_allows_it(
    job_file: Path, monkeypatch: pytest.MonkeyPatch, changes: dict[str, object], best: str, models: float, command: str
) -> None:
    def trial(step_s: float) -> Trial:
        points = [ps.Point(step, step, step_s * step, 1 / step, step) for step in range(1, 41)]
        return Trial(points, 0.0, total_steps=1000, parameters=1 << 20, size=1 << 22)

    # A step computes for 8 s in one process, and a link needs 0.25 s for the model.
    monkeypatch.setattr(planning, "usable_cores", lambda: 2)
    monkeypatch.setattr(trials, "in_this_process", lambda job, *_: trial(job.data.batch_size / 8))
    monkeypatch.setattr(
        trials, "with_workers", lambda _job, workers, *_, **__: trial(8 if workers == 1 else 4 / SPEED_UP)
    )
    monkeypatch.setattr(trials, "simulated", lambda *_: [])
    job = with_changes(ps.Job.from_toml(job_file), {"data.batch_size": 64, "data.batch_of": "step", **changes})
    plan = ps.plan(job, workers=4, network=ps.Network(bandwidth=1 << 24))
    assert plan.best.title == best
    processes = 2 * plan.best.workers
    assert plan.best.step_s == pytest.approx(8 / processes / SPEED_UP + 0.25 * models)
    assert command in str(plan)
    assert with_changes(job, plan.best.shards).data.shards == processes


def test_a_busy_machine_is_reported(
    job_file: Path,
    slow_workers: list[tuple[int, str]],  # noqa: ARG001
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(trials, "_running", lambda _: 0.4)
    assert "Warning: one process had to wait for a core 60 % of the time" in str(ps.plan(ps.Job.from_toml(job_file), 1))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--network", "fast"], "--network is 'fast'; a number with one of the units mbit, gbit is expected"),
        (["--network", "1Gbit", "--latency", "5"], "--latency is '5'; a number with one of the units us, ms, s"),
        (["--network", "1Gbit", "--check"], "--check trains on this machine"),
        (["--workers", "0"], "workers is 0, allowed are 1 and more"),
    ],
)
def test_wrong_options_are_refused(
    job_file: Path, arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["plan", str(job_file), *arguments])
    assert message in capsys.readouterr().err
