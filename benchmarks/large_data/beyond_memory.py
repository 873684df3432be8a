"""Measures how much of the data and of the model each process holds, reads and caches. Prints one line of JSON.

`python -m benchmarks.large_data.beyond_memory [--data-mb 200] [--model-mb 250]`. `peak_mb` is the largest private
memory of a process with its children. Mapped files and shared memory are listed separately.

A share is the growth of a figure from a smaller run, divided by the growth of the data or the model, so libraries and
fixed buffers cancel out. Ideally, each of N workers reads 1/N of the data, each of K servers holds 1/K of the model,
and all other shares of memory are 0.

The model is measured in stages, and the name of a stage follows that of the process, as in `server0_backup`. Names
without a stage belong to the first training, during which the servers take snapshots all the time. `full_snapshots`
counts those of a nearly full table. If a later stage fails, it is listed in `failures`, and the exit status is 1.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from benchmarks.large_data.cluster import Figures, MeasuredCluster
from benchmarks.large_data.large_model import NARROW, VALIDATION, WIDE, write_days
from benchmarks.large_data.snapshot_watcher import SnapshotWatcher
from benchmarks.large_data.table import MINI_BATCHES, size_mb, table_job, write_table

#: The tables fill in the first epoch, so the snapshots of the second have their full size.
EPOCHS = 2
SNAPSHOT_EVERY_S = 1
#: A table counts as nearly full if it has this share of its rows.
NEARLY_FULL = 0.9

#: The figure from which each share is computed.
SHARES = {"share": "peak_mb", "read_share": "read_mb", "cache_share": "cache_mb"}


class Measurement(NamedTuple):
    """The real size of the data or the model, and the figures of each process."""

    size_mb: float
    processes: dict[str, Figures]
    #: Further entries of the result.
    notes: dict[str, object]


def measure_data(base: Path, megabytes: float, options: argparse.Namespace) -> Measurement:
    """Train on a folder in mini-batches, and then score the same rows."""
    write_table(base / "parts", megabytes)
    with MeasuredCluster(base, options.limit_mb) as cluster:
        cluster.serve(servers=1, workers=options.workers)
        cluster.train(table_job("parts") + MINI_BATCHES + f"data.shards = {options.workers}\n", cluster.root / "run")
        cluster.run("evaluate", "evaluate", cluster.root / "run", "parts")
        return Measurement(size_mb(base / "parts"), cluster.figures(), {})


def train_with_snapshots(cluster: MeasuredCluster, job: str, run: Path, keys: int) -> int:
    """Train with frequent snapshots, and return how many of them had a nearly full table."""
    client = cluster.start_training(job + f"server.snapshot_every_s = {SNAPSHOT_EVERY_S}\n", run)
    watcher = SnapshotWatcher(cluster)

    def has_ended() -> bool:
        watcher.poll()
        return client.has_ended()

    cluster.wait_until(has_ended)
    cluster.finish(client)
    return len(watcher.with_rows(NEARLY_FULL * keys))


def measure_model(base: Path, megabytes: float, options: argparse.Namespace) -> Measurement:
    """Train a large table, and then measure everything else that handles it."""
    model = NARROW if options.narrow else WIDE
    keys = model.keys(megabytes)
    write_days(base, keys)
    job = model.job("day1.svm", EPOCHS) + (VALIDATION if options.validation else "")
    with MeasuredCluster(base, options.limit_mb) as cluster:
        cluster.serve(servers=options.servers, workers=1)
        full_snapshots = train_with_snapshots(cluster, job, base / "runs/day1", keys)
        cluster.run("predict", "predict", "runs/day1", "day2.svm")
        processes = cluster.figures()
        server = ["--server", cluster.address]
        export = ["export", cluster.status().job_id, "--out", "export.safetensors", *server]
        stages: dict[str, Callable[[], None]] = {
            "export": lambda: cluster.run("client", *export),
            "backup": lambda: cluster.run("client", "backup", "backup", *server),
            "restore": lambda: cluster.run("client", "restore", "backup", "new", "--servers", str(options.servers + 1)),
            "restart": cluster.restart_servers,
            "next_day": lambda: cluster.train(model.next_day_job(), base / "runs/day2"),
            "export_earlier": lambda: cluster.run("client", *export),
        }
        failures = {}
        for stage, run_stage in stages.items():
            cluster.reset()
            try:
                run_stage()
            except RuntimeError as error:
                failures[stage] = str(error)
                continue
            for name, figures in cluster.figures().items():
                if stage == "next_day" or not name.startswith("worker"):
                    processes[f"{name}_{stage}"] = figures
    if not full_snapshots:
        failures["training"] = "no snapshot of a nearly full table began during training, so raise --model-mb"
    notes: dict[str, object] = {"full_snapshots": full_snapshots, "failures": failures}
    return Measurement(size_mb(base / "runs/day1/theta.safetensors"), processes, notes)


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
        if name not in small.processes:
            raise RuntimeError(f"the smaller run has no figures for {name}: {small.notes}")
        for share, figure in SHARES.items():
            growth = figures[figure] - small.processes[name][figure]
            figures[share] = round(growth / (large.size_mb - small.size_mb), 2)
    return {"size_mb": round(large.size_mb), **large.notes, **large.processes}


def main() -> int:
    """Run the measurements and print them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data-mb", type=int, default=200, help="size of the data; 0 skips this part")
    parser.add_argument("--model-mb", type=int, default=250, help="size of the model; 0 skips this part")
    parser.add_argument("--validation", action="store_true", help="validate the model after each epoch")
    parser.add_argument("--narrow", action="store_true", help="use a model with 16 bytes for each key, instead of 284")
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
    return any(result.get("failures") for result in results.values())


if __name__ == "__main__":
    sys.exit(main())
