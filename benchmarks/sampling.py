"""The share of a program's training time that a server spends on sampling gradients, to notice a divergence.

python -m benchmarks.sampling

The ranks compute nothing, so this is an upper bound. A difference between two runs would drown in their noise, so the
server times the sampler itself.
"""

from __future__ import annotations

import runpy
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from unittest.mock import patch

import numpy as np

import paramserver as ps
from paramserver.server.engine import events as ev
from paramserver.server.partition.magnitudes import MagnitudeSampler
from paramserver.server.partition.store import Store

STEPS, WORKERS, RUNS = 300, 2, 5
#: The size of the dense tensor, and the number of rows in a push.
SHAPES = (2, 0), (100_000, 0), (5_000_000, 0), (2, 5000)


class TimedSampler(MagnitudeSampler):
    """Prints its share of the time at the last step."""

    _began_at = _spent_s = 0.0

    def sample(self, store: Store, update: ev.Apply, total_steps: int) -> ev.Sampled | None:
        """Time one call."""
        began = time.perf_counter()
        sampled = super().sample(store, update, total_steps)
        self._spent_s += time.perf_counter() - began
        self._began_at = self._began_at or began
        if update.step == total_steps:
            print("share", self._spent_s / (time.perf_counter() - self._began_at), flush=True)
        return sampled


def work(address: str, name: str, size: int, rows: int, rank: int) -> None:
    """Pull and push in every step."""
    dense = {"w": np.ones(size, np.float32)}
    tables = {"t": ps.Table(16, 0.1)} if rows else {}
    keys = np.arange(rows)
    with ps.connect(address, name, init=dense, tables=tables, workers=WORKERS, rank=rank, steps=STEPS) as server:
        for _ in server.steps():
            server.pull()
            server.push(dense | {table: (keys, server.pull(rows={table: keys})[table]) for table in tables})


def main() -> None:
    """Print the median share for each shape."""
    with TemporaryDirectory() as folder, ThreadPoolExecutor(WORKERS) as pool:
        file = Path(folder, "address")
        command = [sys.executable, "-m", "benchmarks.sampling", "--listen", "127.0.0.1:0", "--address-file", str(file)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, encoding="utf-8") as server:
            assert server.stdout is not None
            reported = (float(line.split()[1]) for line in server.stdout if line.startswith("share"))
            try:
                for size, rows in SHAPES:
                    for run in range(RUNS):
                        list(pool.map(partial(work, f"@{file}", f"{size}-{rows}-{run}", size, rows), range(WORKERS)))
                    print(f"{size:,} values and {rows:,} rows: {median(next(reported) for _ in range(RUNS)):.2%}")
            finally:
                server.terminate()


if __name__ == "__main__":
    if sys.argv[1:]:
        with patch("paramserver.server.partition.partition.MagnitudeSampler", TimedSampler):
            runpy.run_module("paramserver.server", run_name="__main__")
    else:
        main()
