"""Measures how soon workers can train on a large csv file, and how much memory they need.

`python -m benchmarks.large_csv [--mb 1000]`. The time from the call to the first step, with 64 shards and 2 workers, is
compared with that in which pyarrow reads the file. The cache is empty at first; a second run finds the file there.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow
from pyarrow import csv

from benchmarks.memory import family
from benchmarks.soak import measure
from paramserver import Job, train
from paramserver.launch.local.cluster import LocalCluster

WORKERS, SHARDS, COLUMNS, BLOCK_ROWS = 2, 64, 20, 100_000


def write_csv(path: Path, size: int) -> None:
    """Write a table of numbers with six digits and a label of 0 or 1."""
    random = np.random.default_rng(0)
    with path.open("wb") as file:
        while file.tell() < size:
            columns = {f"c{column}": random.normal(size=BLOCK_ROWS).round(6) for column in range(COLUMNS)}
            table = pyarrow.table({**columns, "y": random.integers(0, 2, BLOCK_ROWS)})
            csv.write_csv(table, file, csv.WriteOptions(include_header=not file.tell()))


def first_step(path: Path) -> tuple[float, float]:
    """Return the seconds until the first step, and the largest private memory of a worker in MB."""
    job = Job.from_dict(
        {
            "task": {"use": "logistic_regression"},
            "data": {"source": str(path), "shards": SHARDS, "standardize": False},
            "train": {"steps": 1},
        }
    )
    began, memory_mb, done = time.monotonic(), [0.0], threading.Event()

    def watch(cluster: LocalCluster) -> None:
        while not done.wait(0.1):
            pids = [each for name, pid in cluster.pids().items() if name != "server" for each in family(pid)]
            # A process may end meanwhile.
            with suppress(OSError, KeyError):
                memory_mb.extend(measure(pid, 0).memory_mb for pid in pids)

    def start(cluster: LocalCluster) -> None:
        threading.Thread(target=watch, args=(cluster,), daemon=True).start()

    steps: list[float] = []

    def progress(update: Any) -> None:
        if update.status.version and not steps:
            steps.append(time.monotonic() - began)

    try:
        train(job, workers=WORKERS, run=False, progress=progress, on_start=start)
    finally:
        done.set()
    return steps[0], max(memory_mb)


def main() -> None:
    """Run the measurements and print them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mb", type=int, default=1000, help="size of the file")
    size = parser.parse_args().mb * 10**6
    with tempfile.TemporaryDirectory() as name:
        os.environ["XDG_CACHE_HOME"] = name
        path = Path(name) / "train.csv"
        write_csv(path, size)
        began = time.monotonic()
        csv.read_csv(path)
        reading_s = time.monotonic() - began
        print(f"pyarrow reads {size / 1e6:.0f} MB in {reading_s:.1f} s", flush=True)
        for cache in ("empty", "full"):
            seconds, memory_mb = first_step(path)
            print(
                f"cache {cache}: first step after {seconds:.1f} s ({seconds / reading_s:.2f} times), private memory "
                f"of a worker up to {memory_mb:.0f} MB ({memory_mb * 1e6 * WORKERS / size:.2f} times its share)",
                flush=True,
            )


if __name__ == "__main__":
    main()
