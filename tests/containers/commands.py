"""Runs the commands of Docker and Kubernetes, and provides a model that trains slowly until a test lets it finish."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).parents[2]

#: Long enough for Kubernetes to pull an image, or to pause before it replaces a pod.
DEADLINE_S = 600

#: Slow until the file `marker` exists, so that a job does not end before its interruption. Pauses change no result.
SLOW_MODEL = """
import os
import time

from paramserver.tabular.models.linear import LogisticRegression

class Slow(LogisticRegression):
    def loss_and_grad(self, params, batch):
        if not os.path.exists({marker!r}):
            time.sleep(0.5)
        return super().loss_and_grad(params, batch)
"""


def hashing_script() -> str:
    """Return examples/own_loop.py with four parts. It also writes the hash of its last parameters to `out/hash.txt`."""
    end = """
if run.is_main:
    import hashlib, pathlib
    digest = hashlib.sha256(b"".join(each.detach().numpy().tobytes() for each in model.parameters())).hexdigest()
    pathlib.Path("out").mkdir(exist_ok=True)
    pathlib.Path("out/hash.txt").write_text(digest)
"""
    return (ROOT / "examples/own_loop.py").read_text(encoding="utf-8").replace("best)", "best, shards=4)") + end


def returned_file(run: Path, name: str) -> Path:
    """Return the path in a run directory of a file that the script has written."""
    return run / "files" / name


class Shell:
    """Runs command lines in a folder, with further environment variables."""

    def __init__(self, folder: Path, **variables: str) -> None:
        self.folder = folder
        self.environment = {name: value for name, value in os.environ.items() if name != "PARAMSERVER_KEY"} | variables

    def start(self, command: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            ["bash", "-ec", command],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, command: str, status: int | None = 0) -> str:
        """Return the output of a command, which must exit with `status` unless that is None."""
        with self.start(command) as process:
            try:
                output, _ = process.communicate()
            finally:
                process.kill()
        assert status in (None, process.returncode), f"{command}\n{output}"
        return output


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline, f"still waiting until {what}"
        time.sleep(1)
