"""Runs `paramserver check` on a script, or just one of its comparisons, to save time."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from unittest.mock import patch

from paramserver.launch.check import script
from paramserver.launch.check.gradients import Verdict
from paramserver.launch.check.trial import Trial
from paramserver.system.linux import landlock
from paramserver.system.temporary import TemporaryFolder
from tests.support.scripts.runner import launch_env

#: The defaults of the command.
_STEPS, _SHARDS = 18, 2


def check(folder: Path, *arguments: str | Path) -> tuple[int, str]:
    options = [] if landlock.version() else ["--unprotected"]
    command = [sys.executable, "-m", "paramserver.cli", "check", *options, *arguments]
    done = subprocess.run(command, cwd=folder, env=launch_env(), capture_output=True, timeout=380)
    return done.returncode, (done.stdout + done.stderr).decode()


def compare_processes(folder: Path, *arguments: str | Path) -> str:
    """Return the report of the step "One process for each part"."""
    lines: list[str] = []
    with _trials(folder, *arguments) as (launch, root):
        expected = dict(launch(Trial(str(root / "one"), _STEPS, _SHARDS)))
        records = launch(Trial(str(root / "each"), _STEPS, _SHARDS, processes=_SHARDS))
        script._compare(expected, records, "", lines.append)
    return "\n".join(lines)


def compare_gradients(folder: Path, *arguments: str | Path) -> Verdict:
    """Return the verdict of the step "The whole batch as one part"."""
    with _trials(folder, *arguments) as (launch, root):
        return script._compare_gradients(launch, root, _SHARDS, _STEPS)


@contextmanager
def _trials(folder: Path, *arguments: str | Path) -> Iterator[tuple[Callable[[Trial], list[script.Record]], Path]]:
    """Yield a function that launches a trial of the script, and a folder for the trials."""

    def launch(trial: Trial) -> list[script.Record]:
        return script._launch(trial, [*map(str, arguments)], is_protected=bool(landlock.version()))

    with chdir(folder), patch.dict(os.environ, launch_env(), clear=True), TemporaryFolder() as root:
        yield launch, root
