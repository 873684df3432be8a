"""Measures the processor time of all workers together, with one worker and with eight.

`python -m benchmarks.large_data.processor_time [--data-mb 600] [--repeats 5]`. The job has eight shards, and every
worker begins with an empty cache of its own. A worker starts a new process for each job, which imports the libraries
again. The same job on a tiny table measures this start-up, which is subtracted. Exit status 0: eight workers need at
most 1.3 times as much as one.

With fewer cores than workers, the kernel switches between them every few milliseconds, and the same work then takes
longer. `--slice-ms 100` makes these switches rare, as they are on separate machines.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import platform
import signal
import struct
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from benchmarks.large_data.cluster import MeasuredCluster, read_usage
from benchmarks.large_data.table import MINI_BATCHES, table_job, write_table
from benchmarks.memory import family
from benchmarks.page import environment, number, table

SHARDS = 8
MAX_RATIO = 1.3
TINY_MB = 2
#: A worker is idle if it uses less than this share of a core.
IDLE_LOAD = 0.02

METHODS = {"mini-batches": MINI_BATCHES, "default": ""}

#: The number of the system call, for which Python has no function.
SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}


def set_time_slice(milliseconds: int) -> None:
    """Let this process and its future children run this long before another gets their core. Needs Linux 6.12."""
    layout = struct.Struct("IIQiIQQQ")
    attributes = layout.pack(layout.size, os.SCHED_BATCH, 0, 0, 0, milliseconds * 10**6, 0, 0)
    if ctypes.CDLL(None, use_errno=True).syscall(SCHED_SETATTR[platform.machine()], 0, attributes, 0):
        raise OSError(ctypes.get_errno(), "the time slice cannot be set")


def workers_cpu_s(cluster: MeasuredCluster) -> float:
    """Return the processor time that all workers have used so far."""
    return sum(read_usage(family(worker.pid))["cpu_s"] for worker in cluster.workers)


def wait_until_idle(cluster: MeasuredCluster) -> None:
    """Wait until the workers have started their processes for the next job."""

    def is_idle() -> bool:
        before = workers_cpu_s(cluster)
        time.sleep(1)
        return workers_cpu_s(cluster) - before < IDLE_LOAD * len(cluster.workers)

    cluster.wait_until(is_idle)


def job_cpu_s(cluster: MeasuredCluster, source: str, method: str) -> float:
    """Train on idle workers, and return the processor time that they use until they are idle again."""
    before = workers_cpu_s(cluster)
    cluster.train(table_job(source) + METHODS[method] + f"data.shards = {SHARDS}\n", cluster.root / source)
    wait_until_idle(cluster)
    return workers_cpu_s(cluster) - before


def measure(base: Path, method: str, workers: int) -> float:
    """Return the processor time of new workers for the large table, without start-up."""
    with MeasuredCluster(base) as cluster:
        cluster.serve(servers=1, workers=workers)
        wait_until_idle(cluster)
        # The large job runs first, so that costs which occur only once are never subtracted.
        large_s = job_cpu_s(cluster, "large", method)
        caches = " ".join(f"{worker.figures()['cache_mb']:.0f}" for worker in cluster.workers)
        tiny_s = job_cpu_s(cluster, "tiny", method)
    print(f"{method} on {workers}: {large_s:.2f} s, start-up {tiny_s:.2f} s; MB in each cache: {caches}", flush=True)
    return large_s - tiny_s


def main() -> int:
    """Run the measurements and print them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data-mb", type=int, default=600, help="size of the data")
    parser.add_argument("--repeats", type=int, default=5, help="number of runs for each median")
    parser.add_argument("--method", choices=METHODS, help="measure only this one; the default job uses L-BFGS")
    parser.add_argument("--slice-ms", type=int, help="time slice of all processes; by default the kernel's")
    options = parser.parse_args()
    if options.slice_ms:
        set_time_slice(options.slice_ms)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print(environment(), flush=True)
    rows = []
    failures = []
    with tempfile.TemporaryDirectory() as name:
        base = Path(name)
        write_table(base / "large", options.data_mb)
        write_table(base / "tiny", TINY_MB)
        for method in [options.method] if options.method else METHODS:
            seconds: dict[int, list[float]] = {1: [], SHARDS: []}
            # The numbers of workers alternate, so that a change in the machine's load affects both.
            for _ in range(options.repeats):
                for workers in seconds:
                    seconds[workers].append(measure(base, method, workers))
            one_s = median(seconds[1])
            many_s = median(seconds[SHARDS])
            if min(one_s, many_s) <= 0:
                failures.append(f"{method}: the work is too short to tell from start-up, so raise --data-mb")
                continue
            ratio = many_s / one_s
            rows.append([method, number(one_s), number(many_s), number(ratio)])
            if ratio > MAX_RATIO:
                failures.append(f"{method}: the ratio {ratio:.2f} is above {MAX_RATIO}")
    print("\n".join(table(["job", "1 worker, s", f"{SHARDS} workers, s", "ratio"], rows)))
    print(f"FAIL: {'; '.join(failures)}" if failures else "PASS")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main())
