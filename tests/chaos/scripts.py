"""Launches a script twice, the second time with killed processes, and compares its last saved states."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from paramserver.server.storage.loop_states import LOOPS_FOLDER
from paramserver.torch.loop.state.digest import digest
from paramserver.torch.loop.state.state_file import loads
from paramserver.training.client import Client
from paramserver.training.directory.files import STATE_FOLDER
from paramserver.training.runs.launch import ADDRESS_FILE
from paramserver.wire.errors import JobFailed, ParamserverError
from tests.chaos.faults import Chaos, ChaosReport, OnEvent


def run_script_chaos(
    command: Sequence[str], kills: int, seed: int, run: Path, processes: int, on_event: OnEvent = lambda _: None
) -> ChaosReport:
    """Run a script with its arguments as `run_chaos` trains a job. With `local_steps`, the bits may differ.

    Processes are killed only after the run has advanced, so a short script gets fewer kills than `kills`.

    Raises:
        JobFailed: if a run fails.
    """
    options = ["--processes", str(processes), "--restarts", str(2 * kills), *command]
    steps, undisturbed = _launch(options, run / "undisturbed", lambda *_: None)
    chaos = Chaos(seed, kills, steps, on_event)
    try:
        _, disturbed = _launch(options, run / "disturbed", chaos.inject)
    finally:
        chaos.end()
    difference = "" if chaos.kills else "the script ended before the first kill; use a longer one"
    if disturbed != undisturbed:
        difference = "the last state differs from that of the undisturbed run"
    reason = difference or "the last state is bit-identical to that of the undisturbed run"
    return ChaosReport(not difference, reason, seed, chaos.kills, chaos.freezes, disturbed, undisturbed)


def _launch(options: Sequence[str], run: Path, on_step: Callable[[int, dict[str, int]], None]) -> tuple[int, str]:
    """Return the number of steps of the script's last loop, and the hash of its last state."""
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
    record = max((run / STATE_FOLDER / LOOPS_FOLDER).glob("*.json"))
    state = loads(record.with_name(f"{record.name.partition('-')[0]}.safetensors").read_bytes())
    return json.loads(record.read_bytes())["round"], digest(state).hex()


def _victims(launcher: int) -> dict[str, int]:
    """Return the server and the processes of the script, under the names that `Chaos` expects."""
    victims = {}
    for child in psutil.Process(launcher).children():
        with suppress(psutil.Error):
            if "paramserver.server" in child.cmdline():
                victims["server"] = child.pid
            elif "PARAMSERVER_PROCESS" in (environment := child.environ()):
                victims[f"worker-{environment['PARAMSERVER_LOCAL_RANK']}"] = child.pid
    return victims
