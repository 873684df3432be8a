"""Local runs survive the death of their processes and of the program that started them."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from paramserver import Job, JobFailed, RequestError, Update, train
from paramserver.launch.local.cluster import LocalCluster
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.snapshots.snapshot import Snapshot
from tests.chaos.faults import Chaos, run_chaos
from tests.support.processes.gate import Gate, slow_model

SLOW = slow_model(0.002)

STEPS = 150


@pytest.fixture(autouse=True)
def _importable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(path for path in sys.path if path))


@pytest.fixture
def job(tmp_path: Path) -> Job:
    (tmp_path / "slow.py").write_text(SLOW)
    return Job.from_dict(
        {
            "task": {"use": "slow.py:Slow"},
            "data": {"source": "builtin:linear", "batch_size": 32},
            "train": {"steps": STEPS},
            "server": {"snapshot_every_s": 0.05},
        }
    )


class Interrupted(Exception):
    """Ends the first attempt."""


def after(step: int, act: Callable[[], None]) -> Callable[[Update], None]:
    """Return a progress function that acts once, when the step is reached."""
    acts = [act]

    def look(update: Update) -> None:
        if acts and update.points and update.points[-1].step >= step:
            acts.pop()()

    return look


def fail() -> None:
    raise Interrupted


@pytest.mark.long
def test_an_interrupted_run_resumes_with_identical_parameters_and_the_whole_history(tmp_path: Path, job: Job) -> None:
    calm = train(job, workers=1, base=tmp_path, run=tmp_path / "calm")
    with pytest.raises(Interrupted):
        train(job, workers=2, base=tmp_path, run=tmp_path / "run", progress=after(40, fail))
    assert json.loads((tmp_path / "run" / "result.json").read_text())["status"] == "failed"
    steps: list[int] = []
    result = train(
        job,
        workers=2,
        base=tmp_path,
        run=tmp_path / "run",
        progress=lambda update: steps.extend(p.step for p in update.points),
    )
    assert (result.status, result.steps) == ("done", STEPS)
    assert result.theta_sha256 == calm.theta_sha256
    assert [point.loss for point in result.history] == [point.loss for point in calm.history]
    lines = (tmp_path / "run" / "history.jsonl").read_text().splitlines()
    assert [json.loads(line)["step"] for line in lines] == steps == list(range(1, STEPS + 1))
    # A finished run returns its result again.
    again = train(job, workers=1, base=tmp_path, run=tmp_path / "run")
    assert again.theta_sha256 == calm.theta_sha256
    assert again.history == result.history


@pytest.mark.long
def test_a_dead_server_is_restarted_and_a_job_without_snapshots_fails(tmp_path: Path, job: Job) -> None:
    clusters: list[LocalCluster] = []

    def kill_server() -> None:
        os.kill(clusters[-1].pids()["server"], signal.SIGKILL)

    result = train(
        job, workers=2, base=tmp_path, run=tmp_path / "run", progress=after(40, kill_server), on_start=clusters.append
    )
    assert (result.status, result.steps) == ("done", STEPS)
    assert (
        "server was killed by signal 9; it is restarted" in (tmp_path / "run" / "logs" / "supervisor.log").read_text()
    )
    forgetful = job.model_copy(update={"server": job.server.model_copy(update={"durability": "none"})})
    with pytest.raises(JobFailed, match="server was killed by signal 9"):
        train(
            forgetful,
            workers=1,
            base=tmp_path,
            run=tmp_path / "no",
            progress=after(40, kill_server),
            on_start=clusters.append,
        )


@pytest.mark.long
def test_chaos_passes_and_reports_its_faults(tmp_path: Path, job: Job) -> None:
    told: list[str] = []
    gate = Gate(tmp_path)

    def hold_second_run(update: Update) -> None:
        if update.state == "done" and not told:
            gate.hold(STEPS - 10)
        elif sum("kill -9" in line for line in told) == 4:
            gate.hold(STEPS)

    verdict = run_chaos(
        job,
        kills=4,
        seed=3,
        run=tmp_path / "run",
        base=tmp_path,
        workers=1,
        progress=hold_second_run,
        on_event=told.append,
    )
    assert verdict.passed, verdict
    assert verdict.theta_sha256 == verdict.undisturbed_sha256 != ""
    assert sum(verdict.kills.values()) == 4
    assert sum("kill -9" in line for line in told) == 4
    assert verdict.freezes == sum("freeze" in line for line in told) > 0


def test_the_seed_chooses_the_time_and_the_target_of_faults() -> None:
    def story(seed: int) -> list[str]:
        told: list[str] = []
        # No process has these ids, so nothing is killed.
        pids = {"server": 2**22 + 1, "worker-0": 2**22 + 2, "worker-1": 2**22 + 3}
        chaos = Chaos(seed, 6, 100, told.append)
        for step in range(100):
            chaos.inject(step, pids)
        chaos.end()
        assert sum(chaos.kills.values()) == 6
        return told

    assert story(1) == story(1) != story(2)


def test_chaos_requires_a_job_that_can_recover(tmp_path: Path, job: Job) -> None:
    forgetful = job.model_copy(update={"server": job.server.model_copy(update={"durability": "none"})})
    with pytest.raises(RequestError, match="durability"):
        run_chaos(forgetful, 1, 0, tmp_path / "run")
    unordered = job.model_copy(update={"train": job.train.model_copy(update={"mode": "async"})})
    with pytest.raises(RequestError, match="only in mode sync"):
        run_chaos(unordered, 1, 0, tmp_path / "run")
    with pytest.raises(RequestError, match="kills is 0"):
        run_chaos(job, 0, 0, tmp_path / "run")


@pytest.mark.ci
def test_a_state_directory_with_another_job_is_refused_before_any_worker_starts(tmp_path: Path, job: Job) -> None:
    run = tmp_path / "run"
    train(job, steps=2, workers=1, run=run, base=tmp_path)
    other = Job.from_dict({"task": {"use": "os:system"}, "data": {"source": "builtin:linear"}})
    (run / "result.json").unlink()
    state = StateDirectory(run / "state")
    state.snapshots.begin(Snapshot("other", other))
    state.close()
    with pytest.raises(RequestError, match="has the state of another job"):
        train(job, steps=2, workers=1, run=run, base=tmp_path)
