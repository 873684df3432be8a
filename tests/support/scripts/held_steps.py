"""Waits for scripts such as `points.py` to reach a held step, and releases them."""

from __future__ import annotations

from pathlib import Path

from tests.support.processes.cluster import Control, until
from tests.support.scripts.runner import Scripts

POINTS = Path(__file__).with_name("points.py")


def waiting_at(scripts: Scripts, step: int, count: int = 1) -> None:
    until(lambda: len([*scripts.folder.glob(f"wait-{step}-*")]) >= count, f"a process to wait at step {step}")


def release_step(scripts: Scripts, control: Control, step: int, workers: int) -> None:
    until(lambda: len(control.status().workers) == workers, f"{workers} processes to connect")
    (scripts.folder / f"go-{step}").touch()
