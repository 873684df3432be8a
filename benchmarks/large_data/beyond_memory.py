"""Measures how much of the data and of the model each process holds, reads and caches. Prints one line of JSON.

`python -m benchmarks.large_data.beyond_memory [--data-mb 200] [--model-mb 250]`. `peak_mb` is the largest private
memory of a process with its children. Mapped files and shared memory are listed separately.

A share is the growth of a figure from a smaller run, divided by the growth of the data or the model, so libraries and
fixed buffers cancel out. Ideally, each of N workers reads 1/N of the data, each of K servers holds 1/K of the model,
and all other shares of memory are 0.
"""

from __future__ import annotations

import argparse
import json
import signal
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.large_data.cluster import Figures, MeasuredCluster
from benchmarks.large_data.table import MB, MINI_BATCHES, size_mb, table_job, write_table

RANK = 64
KEYS_PER_ROW = 10
#: A key and its row in each of the two tables of a factorization machine.
KEY_BYTES = (8 + 4 * (RANK + 1)) + (8 + 4 * 2)

#: An exchange has only 4,096 examples, so it needs a small part of the table, as with real click data.
MODEL_JOB = f"""
task.use = "factorization_machine"
task.options.rank = {RANK}
train.epochs = 1
train.local_steps = 16
"""

#: The figure from which each share is computed.
SHARES = {"share": "peak_mb", "read_share": "read_mb", "cache_share": "cache_mb"}


class Measurement(NamedTuple):
    """The real size of the data or the model, and the figures of each process."""

    size_mb: float
    processes: dict[str, Figures]


def write_keys(path: Path, keys: int) -> None:
    """Write an svmlight file in which every key occurs once."""
    shuffled = 1 + np.random.default_rng(0).permutation(keys - keys % KEYS_PER_ROW)
    rows = np.sort(shuffled.reshape(-1, KEYS_PER_ROW))
    labels = rows[:, 0] % 2
    np.savetxt(path, np.column_stack([labels, rows]), "%d" + " %d:1" * KEYS_PER_ROW)


def measure_data(base: Path, megabytes: float, options: argparse.Namespace) -> Measurement:
    """Train on a folder in mini-batches, and then score the same rows."""
    write_table(base / "parts", megabytes)
    with MeasuredCluster(base, options.limit_mb) as cluster:
        cluster.serve(servers=1, workers=options.workers)
        cluster.train(table_job("parts") + MINI_BATCHES + f"data.shards = {options.workers}\n", cluster.root / "run")
        cluster.run("evaluate", "evaluate", cluster.root / "run", "parts")
        return Measurement(size_mb(base / "parts"), cluster.figures())


def measure_model(base: Path, megabytes: float, options: argparse.Namespace) -> Measurement:
    """Train a large table, predict 100 rows, and continue training with these rows."""
    write_keys(base / "day1.svm", int(megabytes * MB / KEY_BYTES))
    write_keys(base / "day2.svm", 100 * KEYS_PER_ROW)
    with MeasuredCluster(base, options.limit_mb) as cluster:
        cluster.serve(servers=options.servers, workers=1)
        cluster.train(MODEL_JOB + 'data.source = "day1.svm"\n', base / "runs/day1")
        cluster.run("predict", "predict", "runs/day1", "day2.svm")
        processes = cluster.figures()
        cluster.train(MODEL_JOB + 'data.source = "day2.svm"\ntask.start = "runs/day1"\n', cluster.root / "run")
        processes["worker0_next_day"] = cluster.workers[0].figures()
        return Measurement(size_mb(base / "runs/day1/theta.safetensors"), processes)


def compare_sizes(
    measure: Callable[[Path, float, argparse.Namespace], Measurement],
    small_mb: float,
    large_mb: float,
    options: argparse.Namespace,
) -> dict[str, object]:
    """Measure two sizes, and return the figures of the larger one with their shares."""
    with tempfile.TemporaryDirectory() as folder:
        small = measure(Path(folder), small_mb, options)
    with tempfile.TemporaryDirectory() as folder:
        large = measure(Path(folder), large_mb, options)
    for name, figures in large.processes.items():
        for share, figure in SHARES.items():
            growth = figures[figure] - small.processes[name][figure]
            figures[share] = round(growth / (large.size_mb - small.size_mb), 2)
    return {"size_mb": round(large.size_mb), **large.processes}


def main() -> None:
    """Run the measurements and print them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data-mb", type=int, default=200, help="size of the data; 0 skips this part")
    parser.add_argument("--model-mb", type=int, default=250, help="size of the model; 0 skips this part")
    parser.add_argument("--servers", type=int, default=4, help="number of servers that share the model")
    parser.add_argument("--workers", type=int, default=4, help="number of workers that share the data")
    parser.add_argument("--limit-mb", type=int, default=8000, help="stop if all processes together use more memory")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    results = {}
    if options.data_mb:
        results["data"] = compare_sizes(measure_data, options.data_mb / 2, options.data_mb, options)
    if options.model_mb:
        results["model"] = compare_sizes(measure_model, options.model_mb / 10, options.model_mb, options)
    print(json.dumps(results))


if __name__ == "__main__":
    main()
