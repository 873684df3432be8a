"""Runs a function of a test module as the ranks of a PyTorch loop, each in a process of its own."""

from __future__ import annotations

import importlib
import json
import os
import re
import signal
import sys
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from tests.support.processes.cluster import DEADLINE_S, Cluster, subprocess_env, until
from tests.support.processes.forked import Forked


class Ranks:
    """The ranks of one job. Each seeds PyTorch with 0, and calls `loop(job, **options)`; `job` is for `connect`."""

    def __init__(self, cluster: Cluster, address: str, loop: Callable[..., Any], workers: int, **options: Any) -> None:
        self._cluster = cluster
        self._name = f"job-{uuid.uuid4().hex[:8]}"
        job = {"address": address, "name": self._name, "workers": workers}
        self._arguments = json.dumps([loop.__module__, loop.__name__, job, options])
        self._processes = [self._start(rank) for rank in range(workers)]

    def _file(self, rank: int, suffix: str) -> Path:
        return self._cluster.folder / f"{self._name}-{rank}.{suffix}"

    def _start(self, rank: int) -> Forked:
        command = [sys.executable, "-m", __name__, self._arguments, str(rank), str(self._file(rank, "pt"))]
        environment = subprocess_env(str(Path(__file__).parents[3])) | {"OMP_NUM_THREADS": "1"}
        with self._file(rank, "log").open("ab") as log:
            process = Forked(command, cwd=self._cluster.folder, env=environment, stdout=log, stderr=log)
        self._cluster.processes.append(process)
        return process

    def restart_when_killed(self, rank: int) -> None:
        assert self._processes[rank].wait(DEADLINE_S) == -signal.SIGKILL, self.output()
        self._processes[rank] = self._start(rank)

    def when_paused(self, point: str, action: Callable[[], object]) -> None:
        """Wait until a rank has called `pause(point)`, act, and let it continue."""
        until((self._cluster.folder / point).exists, point)
        action()
        (self._cluster.folder / f"{point}.done").touch()

    def results(self) -> list[Any]:
        """Wait for the ranks, and return what each has returned."""

        def have_ended() -> bool:
            statuses = [process.poll() for process in self._processes]
            assert not any(statuses), self.output()
            return None not in statuses

        until(have_ended, "the ranks", 2 * DEADLINE_S)
        return [torch.load(self._file(rank, "pt")) for rank in range(len(self._processes))]

    def whole_output(self) -> str:
        return "".join(self._file(rank, "log").read_text(encoding="utf-8") for rank in range(len(self._processes)))

    def output(self) -> str:
        """Return what the ranks have written, without the line that says how they share the batches."""
        return re.sub(r".* ranks (divide each|takes a whole) batch of .*\n", "", self.whole_output())


def _is_first_visit(point: str) -> bool:
    is_first = not Path(point).exists()
    Path(point).touch()
    return is_first


def die(point: str) -> None:
    """Kill this rank, unless an earlier process has died at this point."""
    if _is_first_visit(point):
        os.kill(os.getpid(), signal.SIGKILL)


def pause(point: str) -> None:
    """Wait for `Ranks.when_paused`, the first time that a rank comes to this point."""
    if _is_first_visit(point):
        until(Path(f"{point}.done").exists, "the test")


def largest_difference(one: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> float:
    """Compare two results of `state_dict`."""
    assert [*one] == [*other]
    return max(float((one[name] - other[name]).abs().max()) for name in one)


if __name__ == "__main__":
    module, function, job, options = json.loads(sys.argv[1])
    torch.manual_seed(0)
    result = getattr(importlib.import_module(module), function)(job | {"rank": int(sys.argv[2])}, **options)
    torch.save(result, sys.argv[3])
