"""`make slurm`: the batch files of docs/machines.md on real Slurm, which `cluster.sh` starts on this machine."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from paramserver.launch.local.processes import STOP_GRACE_S
from tests.support.processes.cluster import subprocess_env, until
from tests.support.workloads.launched_kinds import ARGUMENTS, STEPS, Project

pytestmark = [pytest.mark.slurm, pytest.mark.timeout(600)]

CLUSTER = Path(__file__).with_name("cluster.sh")
PAGE = Path(__file__).parents[2] / "docs/machines.md"
SINGLE_RECIPE, ARRAY_RECIPE = re.findall(r"```bash\n(#!/bin/bash\n#SBATCH.*?)```", PAGE.read_text("utf-8"), re.DOTALL)

#: Slurm checks time limits twice a minute, and delays a job that was requeued.
DEADLINE_S = 240

#: A step that was interrupted is computed again, and a job may try its model first.
MAX_REPEATED_STEPS = 3


class Slurm:
    """The commands of a cluster, in the folder of a project."""

    def __init__(self, cluster: str, project: Project) -> None:
        self._cluster = cluster
        self.project = project

    def run(self, *command: str) -> str:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = subprocess_env(str(self.project.disk)) | {"PATH": path}
        words = [str(CLUSTER), self._cluster, "run", *command]
        return subprocess.check_output(words, cwd=self.project.folder, env=environment, text=True).strip()

    def submit(self, recipe: str, kind: str, *options: str) -> str:
        """Submit a recipe with one process on each node, and return the id of the job."""
        text = recipe.replace("train.py", f"--processes 1 {ARGUMENTS[kind]}")
        file = self.project.folder / "logs/job.sh"
        file.write_text(text, encoding="utf-8")
        return self.run("sbatch", "--parsable", *options, str(file))

    def wait(self, job: str, *expected: str) -> None:
        """Wait until a job has left the queue, and check the states of its tasks."""
        until(lambda: not self.run("squeue", "--noheader", "--job", job), f"the end of job {job}", DEADLINE_S)
        states = self.run("squeue", "--noheader", "--array", "--states=all", "--format=%T", "--job", job)
        assert sorted(states.split()) == sorted(expected)

    def output(self) -> str:
        return "".join(file.read_text(encoding="utf-8") for file in sorted(self.project.folder.glob("slurm-*.out")))


@pytest.fixture(scope="module")
def slurm_cluster() -> Iterator[str]:
    with tempfile.TemporaryDirectory() as folder:
        try:
            subprocess.run([CLUSTER, folder, "start"], check=True)
            yield folder
        finally:
            subprocess.run([CLUSTER, folder, "stop"], check=True)


@pytest.fixture
def slurm(slurm_cluster: str, tmp_path: Path) -> Iterator[Slurm]:
    slurm = Slurm(slurm_cluster, Project(tmp_path))
    slurm.project.slow.touch()
    yield slurm
    slurm.run("scancel", "--user", "root")
    print(slurm.output())


@cache
def undisturbed_bits(kind: str, task: int = 0) -> str:
    """Return the result of a run on one machine, without Slurm."""
    with tempfile.TemporaryDirectory() as folder:
        project = Project(Path(folder))
        command = [sys.executable, "-m", "paramserver.cli", "launch", "--run", "run", "--processes", "2"]
        environment = subprocess_env() | {"SLURM_ARRAY_TASK_ID": str(task)}
        subprocess.run([*command, ARGUMENTS[kind]], cwd=folder, env=environment, check=True)
        return project.bits("run")


@pytest.mark.parametrize("kind", ARGUMENTS)
def test_overlapping_tasks_of_an_array_get_their_own_results(slurm: Slurm, kind: str) -> None:
    project = slurm.project
    job = slurm.submit(ARRAY_RECIPE, kind)
    until(lambda: all(10 < project.steps(task) < STEPS for task in (1, 2)), "both tasks to train", DEADLINE_S)
    project.slow.unlink()
    slurm.wait(job, "COMPLETED", "COMPLETED")
    name = Path(ARGUMENTS[kind]).stem
    for task in (1, 2):
        assert project.bits(f"runs/{name}-task-{task}") == undisturbed_bits(kind, task)
    assert undisturbed_bits(kind, 1) != undisturbed_bits(kind, 2)


def test_a_task_that_was_given_the_directory_of_another_fails_and_computes_nothing(slurm: Slurm) -> None:
    project = slurm.project
    first = slurm.submit(SINGLE_RECIPE, "job file", "--array=1")
    until(lambda: project.steps(1), "the first task to train", DEADLINE_S)
    slurm.wait(slurm.submit(SINGLE_RECIPE, "job file", "--array=2"), "FAILED")
    project.slow.unlink()
    slurm.wait(first, "COMPLETED")
    assert "another process is training the run" in slurm.output()
    assert project.steps(2) == 0
    assert project.bits("runs/first") == undisturbed_bits("job file", 1)


@pytest.mark.parametrize("kind", ARGUMENTS)
def test_a_requeued_job_loses_no_step_although_its_disk_is_slow(slurm: Slurm, kind: str) -> None:
    project = slurm.project
    job = slurm.submit(SINGLE_RECIPE, kind)
    until(lambda: project.steps() > 20, "step 20", DEADLINE_S)
    project.hold.touch()
    reached = project.steps()
    slurm.run("scontrol", "requeue", job)
    until(project.held.exists, "the final save")
    time.sleep(2 * STOP_GRACE_S)
    project.hold.unlink()
    until(lambda: slurm.run("squeue", "--noheader", "--format=%T", "--job", job) == "PENDING", "the requeue")
    # Training may continue while the state is written, so count the steps of the second start separately.
    first_steps = project.steps()
    assert first_steps < STEPS
    project.slow.unlink()
    slurm.wait(job, "COMPLETED")
    assert project.bits("runs/first") == undisturbed_bits(kind)
    assert project.steps() - first_steps <= STEPS - reached + MAX_REPEATED_STEPS


@pytest.mark.parametrize("kind", ARGUMENTS)
def test_a_job_that_is_submitted_again_after_its_time_limit_loses_no_step(slurm: Slurm, kind: str) -> None:
    project = slurm.project
    slurm.wait(slurm.submit(SINGLE_RECIPE, kind, "--time=1"), "TIMEOUT")
    assert 20 < project.steps() < STEPS
    assert "the same command" in slurm.output()
    project.slow.unlink()
    slurm.wait(slurm.submit(SINGLE_RECIPE, kind), "COMPLETED")
    assert project.bits("runs/first") == undisturbed_bits(kind)
    assert project.steps() <= STEPS + MAX_REPEATED_STEPS
