"""Measures what a snapshot of a large table does to a program. Prints one line of JSON.

`python -m benchmarks.large_data.snapshot_pause [--table-mb 4000]` fills a table on two servers, and takes snapshots
while a rank trains. For each snapshot, `pause_s` is the longest step, and `health_s` is the longest time that a server
took to answer `/health`. `disconnects` counts how often the rank had to join again.

With `--sigterm`, the program runs under `paramserver launch`, which gets SIGTERM once the table is full. `stop_s` is
the time until the command exits, and `lost_steps` is how far the same command then goes back.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from itertools import pairwise
from pathlib import Path

from paramserver import Client
from paramserver.client.connection.client import Checkpoint

#: A row has 64 values of 4 bytes, and a key of 8.
ROW_BYTES = 264
ROWS_PER_STEP = 50_000
DEADLINE_S = 1800
POLL_INTERVAL_S = 0.05

#: Adds rows for as many steps as its argument says, and then updates a few. It prints each step when it begins.
PROGRAM = f"""
import sys, time
import numpy as np
import paramserver as ps

settings = dict(rank=0, workers=1, dtype="float32", learning_rate=1, snapshot_every_s=86400)
with ps.connect(name="table", tables={{"t": ps.Table(64)}}, **settings) as server:
    for step in server.steps():
        print(step, time.monotonic(), flush=True)
        seed, rows = (step, {ROWS_PER_STEP}) if step < int(sys.argv[1]) else (0, 100)
        keys = np.random.default_rng(seed).integers(1 << 62, size=rows)
        server.push({{"t": (keys, np.ones((keys.size, 64), np.float32))}})
        time.sleep(0.01)
"""


@contextmanager
def running(folder: Path, name: str, *words: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run Python until the block ends. Its output goes to the files `NAME.out` and `NAME.log`."""
    with (
        (folder / f"{name}.out").open("wb") as output,
        (folder / f"{name}.log").open("wb") as log,
        subprocess.Popen([sys.executable, *words], cwd=folder, stdout=output, stderr=log) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def wait_until(condition: Callable[[], object], process: subprocess.Popen[bytes], log: Path) -> None:
    """Wait until a condition holds. Raise `RuntimeError` if the process ends first, or it takes too long."""
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        if process.poll() is not None or time.monotonic() > deadline:
            raise RuntimeError(f"{log.stem} has ended or hangs:\n{log.read_text(encoding='utf-8')[-3000:]}")
        time.sleep(POLL_INTERVAL_S)


def read_steps(folder: Path) -> list[tuple[int, float]]:
    """Return the steps that the program has begun, with their monotonic times."""
    lines = (folder / "program.out").read_text(encoding="utf-8").split("\n")[:-1]
    return [(int(step), float(began_at)) for step, began_at in map(str.split, lines)]


def wait_for_steps(count: int, folder: Path, process: subprocess.Popen[bytes]) -> None:
    """Wait until the program has begun this many steps."""
    wait_until(lambda: len(read_steps(folder)) >= count, process, folder / "program.log")


def start_server(stack: ExitStack, folder: Path, partition: int, *options: str) -> tuple[str, str]:
    """Start one of two servers, and return its address and that of its metrics."""
    name = f"server{partition}"
    address_file = folder / f"{name}.address"
    log = folder / f"{name}.log"
    options += "--listen", "127.0.0.1:0", "--metrics", "127.0.0.1:0", "--partition", f"{partition}/2"
    options += "--state", name, "--address-file", str(address_file)
    wait_until(
        address_file.exists, stack.enter_context(running(folder, name, "-m", "paramserver.server", *options)), log
    )
    [metrics] = re.findall(r"http://(\S+)/metrics", log.read_text(encoding="utf-8"))
    return address_file.read_text(encoding="utf-8").strip(), metrics


def slowest_health_check_s(address: str, saving: Future[Checkpoint]) -> float:
    """Request `/health` until the snapshot is saved, and return the longest time that an answer took."""
    slowest_s = 0.0
    while not saving.done():
        began = time.monotonic()
        with closing(HTTPConnection(address, timeout=DEADLINE_S)) as connection:
            connection.request("GET", "/health")
            connection.getresponse().read()
        slowest_s = max(slowest_s, time.monotonic() - began)
        time.sleep(POLL_INTERVAL_S)
    return slowest_s


def measure_snapshots(folder: Path, filling_steps: int, count: int) -> dict[str, object]:
    """Take `count` snapshots on two servers, and return their figures."""
    snapshots = []
    with ThreadPoolExecutor(3) as threads, ExitStack() as stack:
        follower, follower_metrics = start_server(stack, folder, 1)
        coordinator, coordinator_metrics = start_server(stack, folder, 0, "--peers", follower)
        os.environ["PARAMSERVER_SERVER"] = f"{coordinator},{follower}"
        program = stack.enter_context(running(folder, "program", "program.py", str(filling_steps)))
        client = stack.enter_context(Client(coordinator))
        wait_for_steps(filling_steps + 100, folder, program)
        for _ in range(count):
            began = time.monotonic()
            saving = threads.submit(client.checkpoint)
            health_s = max(threads.map(slowest_health_check_s, [coordinator_metrics, follower_metrics], [saving] * 2))
            saving.result()
            duration_s = time.monotonic() - began
            wait_for_steps(len(read_steps(folder)) + 100, folder, program)
            pause_s = max(end - start for (_, start), (_, end) in pairwise(read_steps(folder)) if end > began)
            figures = {"pause_s": pause_s, "health_s": health_s, "duration_s": duration_s}
            snapshots.append({name: round(value, 2) for name, value in figures.items()})
        joins = (folder / "server0.log").read_text(encoding="utf-8").count(" joined")
        return {"rows": client.status().table_rows["t"], "disconnects": joins - 1, "snapshots": snapshots}


def measure_sigterm(folder: Path, filling_steps: int) -> dict[str, object]:
    """Send `launch` SIGTERM, repeat the command, and return the figures."""
    command = "-m", "paramserver.cli", "launch", "program.py", str(filling_steps)
    with running(folder, "program", *command) as launch:
        wait_for_steps(filling_steps + 100, folder, launch)
        began = time.monotonic()
        launch.terminate()
        launch.wait(DEADLINE_S)
        stop_s = time.monotonic() - began
    reached, _ = read_steps(folder)[-1]
    with running(folder, "program", *command) as launch:
        wait_for_steps(1, folder, launch)
    continued, _ = read_steps(folder)[0]
    # The last lines of an interrupted program are not shown, so it may continue after the last step that was seen.
    lost_steps = max(0, reached - continued)
    return {"stop_s": round(stop_s, 1), "reached": reached, "continued": continued, "lost_steps": lost_steps}


def main() -> None:
    """Run the measurement and print it."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--table-mb", type=int, default=4000, help="size of the table")
    parser.add_argument("--snapshots", type=int, default=5, help="number of snapshots")
    parser.add_argument("--sigterm", action="store_true", help="interrupt `launch` instead")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    filling_steps = -(-options.table_mb * 10**6 // (ROW_BYTES * ROWS_PER_STEP))
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "program.py").write_text(PROGRAM, encoding="utf-8")
        os.environ["PARAMSERVER_KEY_FILE"] = str(folder / "key")
        if options.sigterm:
            figures = measure_sigterm(folder, filling_steps)
        else:
            figures = measure_snapshots(folder, filling_steps, options.snapshots)
    print(json.dumps({"table_mb": options.table_mb, **figures}))


if __name__ == "__main__":
    main()
