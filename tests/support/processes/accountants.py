"""Starts the accounting workers, and checks θ against their journal."""

from __future__ import annotations

import subprocess
from collections import defaultdict
from pathlib import Path
from typing import Any

from tests.support.processes.accounting_worker import SHARDS, STEPS
from tests.support.processes.cluster import Array, Cluster
from tests.support.processes.servers import kill

WORKERS = 2


def tables(durability: str) -> dict[str, Any]:
    return {
        "task": {"use": "none"},
        "data": {"source": "none", "shards": SHARDS},
        "train": {"mode": "async", "reduce": "sum", "steps": STEPS, "dtype": "float64"},
        "optimizer": {"learning_rate": 1.0},
        "server": {"durability": durability, "snapshot_every_s": 0.5, "lease_s": 1.0},
    }


class Accountants:
    """The worker processes and their journals."""

    def __init__(
        self, cluster: Cluster, addresses: str, script: str = "accounting_worker.py", count: int = WORKERS
    ) -> None:
        self._cluster, self._addresses, self._script = cluster, addresses, script
        self.processes = {f"w{n}": self._start(f"w{n}") for n in range(count)}

    def _start(self, name: str) -> subprocess.Popen[bytes]:
        script = Path(__file__).with_name(self._script)
        return self._cluster.popen(str(script), self._addresses, name, str(self._journal))

    @property
    def _journal(self) -> Path:
        return self._cluster.folder / "journal.txt"

    def check(self, theta: Array) -> None:
        """Check θ against the pushes that were sent and acknowledged."""
        sent, acked = self.said()
        assert theta.shape == (SHARDS * STEPS,)
        for shard in range(SHARDS):
            for step in range(STEPS):
                counted = -int(theta[shard * STEPS + step])
                # Exactly one attempt counts. Two would add up to a number that no worker sent.
                assert counted in sent[shard, step], (shard, step)
                assert acked[shard, step] <= {counted}, (shard, step)

    def replace(self, name: str) -> None:
        """Kill a worker and start another under its name."""
        kill(self.processes[name])
        self.processes[name] = self._start(name)

    def end(self) -> None:
        """Stop all workers. One that restarted after the end of the job would wait for the next job."""
        for process in self.processes.values():
            kill(process)

    def said(self) -> tuple[dict[tuple[int, int], set[int]], dict[tuple[int, int], set[int]]]:
        """Return the sent and the acknowledged values, by shard and step."""
        sent: dict[tuple[int, int], set[int]] = defaultdict(set)
        acked: dict[tuple[int, int], set[int]] = defaultdict(set)
        for line in self._journal.read_text().splitlines():
            what, *numbers = line.split()
            shard, step, value = map(int, numbers)
            (sent if what == "sent" else acked)[shard, step].add(value)
        return sent, acked
