"""Runs `paramserver check` on a script."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support.scripts.runner import launch_env


def check(folder: Path, *arguments: str | Path) -> tuple[int, str]:
    command = [sys.executable, "-m", "paramserver.cli", "check", *arguments]
    done = subprocess.run(command, cwd=folder, env=launch_env(), capture_output=True, timeout=380)
    return done.returncode, (done.stdout + done.stderr).decode()
