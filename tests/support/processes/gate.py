"""Keeps a job in other processes from running ahead of its test, however busy the machine is."""

from __future__ import annotations

import time
from pathlib import Path


class Gate:
    """A file that names the first step which workers must not compute yet. Without the file, the gate is open.

    A test that acts in the middle of a job holds a later step. Usually it acts while the job is still running at full
    speed. If the test is late, the job waits for it.
    """

    def __init__(self, folder: Path) -> None:
        self._file = folder / "gate"

    def hold(self, step: int) -> None:
        """Let workers compute only the steps before this one. Steps count from 0."""
        new = self._file.with_suffix(".new")
        new.write_text(str(step), encoding="ascii")
        new.replace(self._file)

    def open(self) -> None:
        """Let the job run to its end."""
        self._file.unlink()

    def wait(self, step: int) -> None:
        """Return when a worker may compute this step."""
        try:
            while step >= int(self._file.read_text(encoding="ascii")):
                time.sleep(0.005)
        except FileNotFoundError:
            return


def slow_model(step_s: float) -> str:
    """Return a file with the linear regression `Slow`, whose gradients take this long and wait for the gate."""
    return f"""
import time
from pathlib import Path
from paramserver.tabular.models.linear import LinearRegression
from tests.support.processes.gate import Gate

class Slow(LinearRegression):
    def loss_and_grad(self, params, batch):
        Gate(Path(__file__).parent).wait(batch.place[2])
        time.sleep({step_s})
        return super().loss_and_grad(params, batch)
"""
