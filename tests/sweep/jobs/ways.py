"""The ways to train a job, and checks that they lead to the same model."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import cached_property
from pathlib import Path
from unittest.mock import patch

import numpy as np

import paramserver as ps
from paramserver.client.connection.updates import Update
from tests.sweep.jobs.cases import TIMING_KEYS
from tests.sweep.jobs.checks import Checks
from tests.sweep.jobs.problem import Problem


class Workspace:
    """A folder for the jobs, and two servers that start when they are first needed. `stack` stops them."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder = folder
        self._stack = stack

    @cached_property
    def address(self) -> str:
        return self._stack.enter_context(ps.LocalCluster(workers=2, servers=2, base=self.folder)).address


def train(problem: Problem, workspace: Workspace, progress: Callable[[Update], bool]) -> ps.Result:
    """Train in the way that the case names."""
    case = problem.case
    keywords = problem.keywords
    if case.way == "slow":
        workers = [3.0, 1.0, 1.0, 1.0][: keywords.get("shards", 4)]
        return ps.simulate(case.model, problem.old, workers=workers, progress=progress, **keywords)
    if case.way == "servers":
        keywords = keywords | {"server": workspace.address, "job_name": problem.folder.name, "base": workspace.folder}
        return ps.train(case.model, problem.old, progress=progress, **keywords)
    return problem.train(progress=progress)


def check_other_ways(problem: Problem, result: ps.Result, workspace: Workspace) -> Checks:
    way = problem.case.way
    is_exact = TIMING_KEYS.isdisjoint(problem.keywords)
    if way == "servers":
        read = ps.read(workspace.address, problem.folder.name)
        yield "differs:ps.read", all(np.array_equal(read[name], values) for name, values in result.theta.items())
        if is_exact:
            yield "differs:one process", problem.train().theta_sha256 == result.theta_sha256
    elif way == "resume":
        yield from _check_stopped(problem, result)
        yield from _check_extended(problem, result)
    elif way == "cli" and is_exact:
        yield from _check_command(problem, result)


def _check_stopped(problem: Problem, result: ps.Result) -> Checks:
    run = problem.folder / "stopped"
    last_step = min(result.steps // 2, 5 + problem.case.seed % 30)
    with patch("paramserver.training.in_process.client.UPDATE_INTERVAL_S", 0):
        problem.train(run=run, progress=lambda update: update.step >= last_step)
    continued = problem.train(run=run)
    yield "resume:stopped", (continued.theta_sha256, continued.loss) == (result.theta_sha256, result.loss)


def _check_extended(problem: Problem, result: ps.Result) -> Checks:
    # A cosine schedule depends on the length.
    if problem.keywords.get("schedule") == "cosine":
        return
    run = problem.folder / "short"
    for key in problem.keywords.keys() & {"epochs", "steps"}:
        problem.train(run=run, **{key: problem.keywords[key] // 2})
        # An extension may be refused.
        with suppress(ps.RequestError):
            yield "resume:extended", problem.train(run=run).theta_sha256 == result.theta_sha256


def _check_command(problem: Problem, result: ps.Result) -> Checks:
    job = result.job.model_dump(mode="json", exclude_none=True)
    lines = [f"task.options.{key} = {json.dumps(value)}" for key, value in job["task"].pop("options").items()]
    for section in ("task", "data", "train", "optimizer", "stop", "wire"):
        for key, value in job[section].items():
            keyword = "optimizer" if key == "name" else key
            if keyword in ("use", "source", *problem.keywords):
                lines.append(f"{section}.{key} = {json.dumps(value)}")
    (problem.folder / "job.toml").write_text("\n".join(lines))
    command = [sys.executable, "-m", "paramserver.cli", "train", "job.toml", "--workers", "0"]
    printed = subprocess.run(command, cwd=problem.folder, capture_output=True, text=True, timeout=120).stdout
    numbers = [f"{number:.6g}" for number in (result.loss, *result.metrics.values())]
    yield "differs:cli", all(text in printed for text in (result.theta_sha256, *numbers))
