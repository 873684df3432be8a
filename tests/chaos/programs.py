"""Launches a program twice, the second time with killed processes, and compares the bits."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from paramserver.training.client import Client
from paramserver.training.directory.files import RESULT_FILE
from paramserver.training.runs.launch import ADDRESS_FILE
from paramserver.wire.child_process import RANK_VARIABLE
from paramserver.wire.errors import JobFailed, ParamserverError
from tests.chaos.faults import Chaos, ChaosReport, OnEvent


def run_program_chaos(
    command: Sequence[str], kills: int, seed: int, run: Path, ranks: int, on_event: OnEvent
) -> ChaosReport:
    """Run a program with its arguments as `run_chaos` trains a job. The program must use mode sync.

    Processes are killed only after the run has advanced, so a short program gets fewer kills than `kills`.

    Raises:
        JobFailed: if a run fails.
    """
    options = ["--processes", str(ranks), "--restarts", str(2 * kills), *command]
    steps, undisturbed = _launch(options, run / "undisturbed", lambda *_: None)
    chaos = Chaos(seed, kills, steps, on_event)
    try:
        _, disturbed = _launch(options, run / "disturbed", chaos.inject)
    finally:
        chaos.end()
    difference = "" if chaos.kills else "the program ended before the first kill; use a longer one"
    if disturbed != undisturbed:
        difference = "the parameters differ from those of the undisturbed run"
    reason = difference or "the parameters are bit-identical to those of the undisturbed run"
    return ChaosReport(not difference, reason, seed, chaos.kills, chaos.freezes, disturbed, undisturbed)


def _launch(options: Sequence[str], run: Path, on_step: Callable[[int, dict[str, int]], None]) -> tuple[int, str]:
    """Return the number of steps, and the hash of θ."""
    step = 0
    with subprocess.Popen([sys.executable, "-m", "paramserver.cli", "launch", "--run", run, *options]) as launcher:
        try:
            while launcher.poll() is None:
                # The server may not run yet, or not any more.
                with suppress(ParamserverError, psutil.Error), Client(f"@{run / ADDRESS_FILE}", timeout_s=1) as client:
                    while launcher.poll() is None:
                        before, step = step, min(client.status().clock, default=step)
                        if step > before:
                            on_step(step, _victims(launcher.pid))
                        with suppress(subprocess.TimeoutExpired):
                            launcher.wait(0.02)
        finally:
            launcher.terminate()
    if launcher.returncode:
        raise JobFailed(f"the run in {run} has ended with status {launcher.returncode}")
    result = json.loads((run / RESULT_FILE).read_bytes())
    return result["version"], result["theta_sha256"]


def _victims(launcher: int) -> dict[str, int]:
    """Return the server and the ranks, under the names that `Chaos` expects."""
    victims = {}
    for child in psutil.Process(launcher).children():
        with suppress(psutil.Error):
            if "paramserver.server" in child.cmdline():
                victims["server"] = child.pid
            elif rank := child.environ().get(RANK_VARIABLE):
                victims[f"worker-{rank}"] = child.pid
    return victims
