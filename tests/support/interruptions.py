"""Interrupts a program that trains, and runs the same command again."""

from __future__ import annotations

import json
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from paramserver.snapshots.files import stored_jobs
from tests.support.processes import forked
from tests.support.processes.cluster import subprocess_env, until

#: Python code for the step of a model. Training is too slow to end while the file `slow` exists. After the
#: interruption, the file `continued` exists, and computing the first step again is an error.
PACE = """
import os, time

def pace(step):
    if os.path.exists("slow"):
        time.sleep(0.05)
    assert step != 0 or not os.path.exists("continued"), "the run has started from the beginning"
"""


def interrupt_and_repeat(
    folder: Path, command: Sequence[str], how: signal.Signals, first: Mapping[str, str], second: Mapping[str, str]
) -> dict[str, Any]:
    """Interrupt a command once its run in `folder/run` has a snapshot, repeat it, and return the run's result.

    `first` and `second` are the environment variables of the two attempts. The second is a new interpreter, so it has
    another hash seed.
    """
    (folder / "slow").touch()
    with (folder / "first.txt").open("wb") as said:
        program = forked.Forked(command, cwd=folder, env=subprocess_env() | dict(first), stdout=said, stderr=said)
    try:
        until(lambda: program.poll() is not None or saved_steps(folder / "run") > 2, "a snapshot", 90)
        program.send_signal(how)
        status = program.wait(60)
    finally:
        program.kill()
        program.wait()
    assert status in (-how, 128 + how), (folder / "first.txt").read_text()
    (folder / "continued").touch()
    (folder / "slow").unlink()
    again = subprocess.run(command, cwd=folder, env=subprocess_env() | dict(second), capture_output=True, text=True)
    assert again.returncode == 0, again.stderr
    assert "continuing the run in run at step" in again.stderr
    found: dict[str, Any] = json.loads((folder / "run/result.json").read_text())
    return found


def saved_steps(run: Path) -> int:
    """Return the steps in the newest snapshot of a run; 0 if there is none."""
    return max((steps for _, steps in stored_jobs(run / "state")), default=0)
