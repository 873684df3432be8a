"""Runs `paramserver check` on a script."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from paramserver.system.linux import landlock
from tests.support.scripts.runner import launch_env


def check(folder: Path, *arguments: str | Path) -> tuple[int, str]:
    options = [] if landlock.version() else ["--unprotected"]
    command = [sys.executable, "-m", "paramserver.cli", "check", *options, *arguments]
    done = subprocess.run(command, cwd=folder, env=launch_env(), capture_output=True, timeout=380)
    return done.returncode, (done.stdout + done.stderr).decode()
