"""Measures the server's cost for each rank of a large job: `python -m benchmarks.many_ranks [--ranks 16 1000]`.

The ranks are threads of a few processes. Each calls `ps.connect`, and has its own encrypted connection, as it would on
another machine. θ has 1,000 values, and the ranks compute nothing. The benchmark fails if θ ends up wrong, or if a rank
logs an unexpected warning. It needs Linux.
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from logging.handlers import BufferingHandler
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

import paramserver as ps
from benchmarks import page
from benchmarks.usage import private_bytes, processor_s
from paramserver.client.connection.retry import wait_for_address
from paramserver.server.engine.health.participation import MIN_STEPS
from paramserver.system.sockets import raise_descriptor_limit
from paramserver.wire.security.keys import KEY_VARIABLE, new_key
from paramserver.wire.transport import shared_memory

SIZE = 1000
#: The steps that are timed. One more ends the job.
STEPS = 20
#: How long the ranks stay idle, so that the cost of their connections can be measured.
IDLE_S = 5.0
TIMEOUT_S = 600.0

#: These warnings are true: ranks wait for each other, and in async, some finish long before the others.
EXPECTED_WARNINGS = ": waiting for ", "so the others train alone"


class Cost(NamedTuple):
    """The server's processor time and memory for one rank, and the elapsed time for all."""

    join_ms: float
    idle_ms_per_s: float
    push_ms: float
    megabytes: float
    all_joined_s: float
    step_s: float


def run_ranks(address: str, mode: str, ranks: range, workers: int, driver: Connection, shares_memory: bool) -> None:
    """Run ranks as threads. They wait for `driver` before the first and the last step, and then report any faults."""
    shared_memory.AVAILABLE = shares_memory
    # By default, every thread that waits for the interpreter wakes up 200 times a second. With hundreds of threads,
    # that alone fills the cores. Ranks in separate processes have no such cost.
    sys.setswitchinterval(1.0)
    raise_descriptor_limit()
    warnings = BufferingHandler(sys.maxsize)
    warnings.setLevel(logging.WARNING)
    logging.getLogger().addHandler(warnings)

    def wait_for_driver() -> None:
        driver.send([])
        driver.recv()

    barrier = threading.Barrier(len(ranks), wait_for_driver)
    settings: dict[str, Any] = {"steps": STEPS + 1, "mode": mode, "learning_rate": 1.0, "reduce": "mean"}
    if mode == "async":
        # In so short a job, a rank could otherwise lead by only three steps. With a longer lead than this, a busy
        # machine can keep ranks from their first push until the server rightly warns of them.
        settings["staleness"] = MIN_STEPS - 1
    # Rank r always pushes r + 1, and a step subtracts the mean of the pushes.
    expected = -(STEPS + 1) * (workers + 1) / 2

    def run(rank: int) -> list[str]:
        init = {"w": np.zeros(SIZE)}
        gradient = {"w": np.full(SIZE, rank + 1.0)}
        try:
            with ps.connect(address, "many", init=init, workers=workers, rank=rank, **settings) as server:
                for step in server.steps():
                    if step in (0, STEPS):
                        barrier.wait()
                    server.pull()
                    server.push(gradient)
                theta = server.pull()["w"]
        except Exception as error:
            barrier.abort()
            return [] if isinstance(error, threading.BrokenBarrierError) else [f"rank {rank}: {error!r}"]
        return [] if np.allclose(theta, expected, 1e-12) else [f"rank {rank} has θ = {theta[0]}, not {expected}"]

    with ThreadPoolExecutor(len(ranks)) as threads:
        faults = [fault for found in threads.map(run, ranks) for fault in found]
    lines = (record.getMessage() for record in warnings.buffer)
    driver.send(faults + [line for line in lines if not any(text in line for text in EXPECTED_WARNINGS)])


def measure(workers: int, mode: str, processes: int = 8, shares_memory: bool = False) -> Cost:
    """Run one job on a new server, whose key must be in the environment.

    Raises:
        RuntimeError: if a rank has failed, has a wrong result, or has logged a warning.
    """
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        address_file = Path(folder, "address")
        command = [
            sys.executable,
            "-m",
            "paramserver.server",
            "--no-state",
            "--listen",
            "127.0.0.1:0",
            "--address-file",
        ]
        server = stack.enter_context(subprocess.Popen([*command, address_file], stderr=subprocess.DEVNULL))
        stack.callback(server.kill)
        address = wait_for_address(f"@{address_file}", TIMEOUT_S)
        empty_bytes = private_bytes(server.pid)
        clocks = []

        def read_clocks() -> None:
            clocks.append((time.monotonic(), processor_s(server.pid)))

        read_clocks()
        pipes = []
        for first in range(min(processes, workers)):
            pipe, theirs = multiprocessing.Pipe()
            arguments = address, mode, range(first, workers, processes), workers, theirs, shares_memory
            process = multiprocessing.get_context("spawn").Process(target=run_ranks, args=arguments)
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            pipes.append(pipe)
        _wait_for(pipes)
        read_clocks()
        time.sleep(IDLE_S)
        megabytes = (private_bytes(server.pid) - empty_bytes) / 1e6
        read_clocks()
        _release(pipes)
        _wait_for(pipes)
        read_clocks()
        _release(pipes)
        _wait_for(pipes)
    (joining_s, join_s), (paused_s, idle_s), (training_s, push_s) = np.diff(clocks, axis=0)
    ms = 1000 / workers
    return Cost(
        join_s * ms, idle_s * ms / paused_s, push_s * ms / STEPS, megabytes / workers, joining_s, training_s / STEPS
    )


def _wait_for(pipes: list[Connection]) -> None:
    for pipe in pipes:
        faults = pipe.recv() if pipe.poll(TIMEOUT_S) else [f"the ranks have not answered within {TIMEOUT_S:g} s"]
        if faults:
            raise RuntimeError(f"{len(faults)} faults, such as:\n" + "\n".join(faults[:10]))


def _release(pipes: list[Connection]) -> None:
    for pipe in pipes:
        pipe.send(None)


def main() -> None:
    """Print a line for each mode and number of ranks."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.many_ranks", description=__doc__)
    parser.add_argument("--ranks", type=page.count, nargs="+", default=[16, 256, 1000], help="the sizes of the jobs")
    parser.add_argument(
        "--modes", nargs="+", choices=["sync", "async"], default=["sync", "async"], help="by default, both"
    )
    parser.add_argument("--processes", type=page.count, default=8, help="the number of processes that hold the ranks")
    parser.add_argument("--shared-memory", action="store_true", help="connect as on one machine")
    parser.add_argument("--repeats", type=page.count, default=3, help="each figure is the median of this many runs")
    parser.add_argument("--write", action="store_true", help="update docs/performance.md")
    options = parser.parse_args()
    os.environ[KEY_VARIABLE] = new_key()
    environment = page.environment()
    head = "mode", "ranks", "join, ms", "idle, ms/s", "push, ms", "memory, MB", "all joined, s", "step, s"
    lines = page.table(head, [])
    print(*lines, sep="\n")
    for mode in options.modes:
        for ranks in options.ranks:
            costs = [measure(ranks, mode, options.processes, options.shared_memory) for _ in range(options.repeats)]
            medians = [page.number(statistics.median(column)) for column in zip(*costs, strict=True)]
            lines.append(page.table(head, [[mode, f"{ranks:,}", *medians]])[-1])
            print(lines[-1], flush=True)
    if options.write:
        page.write_between(page.ROOT / "docs/performance.md", "many ranks", [*lines, "", environment])


if __name__ == "__main__":
    main()
