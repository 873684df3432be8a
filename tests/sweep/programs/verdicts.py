"""Runs the program of a seed, and judges its θ, its error and its log."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np

import paramserver as ps
from tests.sweep.programs.cases import Program, Theta, draw, run
from tests.sweep.programs.reference import differs_from_torch, expected_refusals, expected_theta


class Verdict(NamedTuple):
    kind: Literal["equal", "documented difference", "refused", "failed"]
    detail: str


class Servers(NamedTuple):
    address: str
    #: The folder of their log files.
    logs: Path


@contextmanager
def start_clusters(folder: Path) -> Iterator[dict[int, Servers]]:
    """Start the clusters that all seeds share, and yield them by their number of servers."""
    with ExitStack() as stack:
        clusters = {}
        for count in (1, 2):
            logs = folder / f"logs-{count}"
            logs.mkdir()
            cluster = ps.LocalCluster(workers=0, servers=count, logs=logs, state=folder / f"state-{count}")
            clusters[count] = Servers(stack.enter_context(cluster).address, logs)
        yield clusters


def judge(seed: int, clusters: dict[int, Servers]) -> Verdict:
    """Run a seed that has not run on these clusters before. All programs are healthy, so an alarm is a failure."""
    program = draw(seed)
    address, logs = clusters[program.servers]
    name = f"seed-{seed}"
    refusals = expected_refusals(program)
    log_sizes = {path: path.stat().st_size for path in logs.glob("*.log")}
    assert log_sizes, "the servers have no log files"
    with _recorded_log() as records:
        try:
            run(program, address, name)
        except ps.RequestError as error:
            is_expected = any(refusal in str(error) for refusal in refusals)
            return Verdict("refused" if is_expected else "failed", str(error))
        records_before_read = len(records)
        theta = ps.read(address, name)
    if refusals:
        return Verdict("failed", f"the program ran, but this error was expected: {refusals[0]}")
    for record in records[records_before_read:]:
        if record.levelno >= logging.WARNING:
            return Verdict("failed", f"ps.read warned: {record.getMessage()}")
    lines = [record.getMessage() for record in records]
    for path, size in log_sizes.items():
        lines += path.read_bytes()[size:].decode(errors="replace").splitlines()
    if alarm := next((line for line in lines if "diverged" in line.lower()), None):
        return Verdict("failed", f"the log says: {alarm}")
    return _compare(program, {key.removesuffix(".rows"): values for key, values in theta.items()})


def _compare(program: Program, theta: Theta) -> Verdict:
    error = np.max([np.abs(theta[name] - values).max() for name, values in expected_theta(program).items()])
    detail = f"θ is within {error:.1e} of the reference"
    if error < _tolerance(program):
        return Verdict("documented difference" if differs_from_torch(program) else "equal", detail)
    return Verdict("failed", f"θ differs from the reference by {error:.1e}")


def _tolerance(program: Program) -> float:
    if program.settings.get("dtype") == "float32":
        return 1e-4
    # PyTorch adds 1e-6 to the norm before it clips.
    return 1e-5 if "clip_norm" in program.settings else 1e-10


@contextmanager
def _recorded_log() -> Iterator[list[logging.LogRecord]]:
    logger = logging.getLogger("paramserver")
    handler = BufferingHandler(sys.maxsize)
    level = logger.level
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    try:
        yield handler.buffer
    finally:
        logger.setLevel(level)
        logger.removeHandler(handler)
