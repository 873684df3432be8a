"""Runs programs in the Python of another system, and the checks that both systems share."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

import paramserver as ps
from tests.support.jobs import make_job
from tests.support.processes.cluster import Cluster, until

DEADLINE_S = 600.0


class OtherSystem:
    """A Python, given by its command and the variables that it needs, that runs in a folder with `programs/`."""

    def __init__(self, python: Sequence[str | Path], environment: Mapping[str, str], folder: Path) -> None:
        shutil.copytree(Path(__file__).with_name("programs"), folder, dirs_exist_ok=True)
        self._python, self._folder = python, folder
        self._environment = {**os.environ, **environment, "XDG_CACHE_HOME": str(folder / "cache")}

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [*self._python, *arguments],
            cwd=self._folder,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            encoding="utf-8",
            errors="replace",
        )

    def run(self, *arguments: str, succeeds: bool = True) -> str:
        """Run Python to its end, and return its output."""
        return output_of(self.start(*arguments), succeeds)

    def check_that_children_end_with_their_parent(self) -> None:
        pids = self.run("checks.py", "killed_parent", succeeds=False).split()
        assert len(pids) == 2
        self.run("checks.py", "have_ended", *pids)

    def check_a_worker_beside_a_linux_worker(self) -> None:
        """Train with a server and a worker on Linux, and a worker with two processes on this system."""
        job = make_job(task={"use": "mlp"}, data={"shards": 4}, train={"steps": 30})
        cluster = Cluster(self._folder)
        control = cluster.server()
        options = "--server", control.address, "--name", "other", "--once", "--processes", "2", "--shards", "1,2,3"
        other = self.start("-m", "paramserver.cli", "work", *options)
        try:
            cluster.worker(control, "linux", "--shards", "0")
            until(lambda: other.poll() is not None or len(control.status().workers) == 2, "both workers", DEADLINE_S)
            assert other.poll() is None, other.communicate()
            result = ps.train(job, server=control.address, progress=False)
            output_of(other)
        finally:
            with other:
                other.kill()
            cluster.end()
        assert result.theta_sha256 == ps.train(job, workers=0, progress=False).theta_sha256


def output_of(process: subprocess.Popen[str], succeeds: bool = True) -> str:
    with process:
        try:
            output, errors = process.communicate(timeout=DEADLINE_S)
        finally:
            process.kill()
    assert (process.returncode == 0) == succeeds, output + errors
    assert "Traceback" not in errors, errors
    return output
