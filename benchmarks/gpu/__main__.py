"""Times the steps of PyTorch loops on a machine with a GPU: `python -m benchmarks.gpu --help`.

Each figure is the median elapsed time of 19 steps of `loop.py`. The GPU's part needs 30 GB of main memory, and as
much on the GPU. Our DLRM has its tables on the meta device, so the servers hold only the rows that it has looked up.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from collections.abc import Iterator

from benchmarks.page import ROOT, environment, number, table
from paramserver.system.temporary import TemporaryFolder

LOOP = str(ROOT / "benchmarks/gpu/loop.py")
#: The title, the model and the way of each row. The ways `plain` and `hybrid` do not use paramserver.
ON_GPU = (
    ("DLRM, plain loop, all on the GPU", "dlrm", "plain"),
    ("DLRM, plain loop, tables in main memory", "dlrm", "hybrid"),
    ("DLRM, `connect`", "dlrm", "ours"),
    ("DLRM, `connect` with `deterministic=False`", "dlrm", "fastest"),
    ("transformer, plain loop", "transformer", "plain"),
    ("transformer, `connect`", "transformer", "ours"),
    ("transformer, `connect` with `deterministic=False`", "transformer", "fastest"),
)
#: Numbers of ranks and servers.
ON_CORES = (1, 1), (2, 1), (4, 1), (8, 1), (8, 2), (8, 4)


def measure(model: str, way: str, device: str, ranks: int = 1, servers: int = 1) -> tuple[float, float]:
    """Return the milliseconds of a step, and the last loss."""
    launch = ["-m", "paramserver.cli", "launch", "--processes", str(ranks), "--servers", str(servers)]
    command = [sys.executable, *([] if way in ("plain", "hybrid") else launch), LOOP, model, way, device]
    path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    with TemporaryFolder() as folder:
        done = subprocess.run(
            command, cwd=folder, env=os.environ | {"PYTHONPATH": path}, capture_output=True, encoding="utf-8"
        )
    if done.returncode:
        sys.exit(done.stderr)
    seconds, loss = done.stdout.rpartition("result ")[2].split()[:2]
    print(model, way, device, ranks, servers, seconds, loss, file=sys.stderr)
    return 1000 * float(seconds), float(loss)


def gpu_rows() -> Iterator[list[str]]:
    """Yield a row for each way of training on the GPU."""
    for title, model, way in ON_GPU:
        yield [title, *map(number, measure(model, way, "cuda"))]


def core_rows() -> Iterator[list[str]]:
    """Yield a row for each number of ranks and servers, which divide the same batches of a small DLRM."""
    times_ms = [measure("small_dlrm", "ours", "cpu", *counts)[0] for counts in ON_CORES]
    for counts, time_ms in zip(ON_CORES, times_ms, strict=True):
        yield [*map(str, counts), number(time_ms), number(times_ms[0] / time_ms)]


def main() -> None:
    """Print the tables."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=["gpu", "cores"], help="measure only one of the two tables")
    only = parser.parse_args().only
    print(environment(), end="\n\n")
    if only != "cores":
        print(*table(["one rank", "ms a step", "last loss"], gpu_rows()), "", sep="\n")
    if only != "gpu":
        print(*table(["ranks", "servers", "ms a step", "speed-up"], core_rows()), "", sep="\n")


if __name__ == "__main__":
    main()
