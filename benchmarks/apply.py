"""Times the server's work on an update alone: `python -m benchmarks.apply [--size N] [--optimizer NAME] [--numpy]`.

For work on the optimizers: it adds up the gradients of a round and applies them, without messages or processes.
"""

from __future__ import annotations

import argparse
import statistics
import time

import numpy as np

from paramserver.server.engine.events import GradientHeader
from paramserver.server.parameters.update import BLOCK_BYTES, Updater
from paramserver.wire import kernels
from paramserver.wire.job import Job
from paramserver.wire.layout import Layout


def time_updates(size: int, workers: int, updates: int, optimizer: str, momentum: float, numba: bool) -> list[float]:
    """Return the seconds of each update of `size` float32 parameters, with one gradient from each worker."""
    job = Job.from_dict(
        {
            "task": {"use": "none"},
            "data": {"source": "none", "shards": workers},
            "optimizer": {"name": optimizer, "learning_rate": 1e-6, "momentum": momentum},
        }
    )
    block = BLOCK_BYTES // 4
    update = Updater(job, Layout([("theta", (size,))], "float32"), block, updates, numba)
    theta, *gradients = (np.full(size, 0.5, np.float32) for _ in range(workers + 1))
    blocks = [[gradient[start : start + block] for gradient in gradients] for start in range(0, size, block)]
    headers = [GradientHeader("worker", shard, 1, 0, 0, 1, 1.0) for shard in range(workers)]
    times = []
    for number in range(updates + 1):
        started = time.perf_counter()
        update.apply(theta, [list(terms) for terms in blocks], number + 1, number, headers)
        times.append(time.perf_counter() - started)
    # The first one touches memory for the first time.
    return times[1:]


def main() -> None:
    """Measure and print the median."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.apply", description="Time updates in the server alone.")
    parser.add_argument("--size", type=int, default=25_000_000, help="number of parameters (default: %(default)s)")
    parser.add_argument("--workers", type=int, default=2, help="gradients in an update (default: %(default)s)")
    parser.add_argument("--updates", type=int, default=20)
    parser.add_argument("--optimizer", default="sgd")
    parser.add_argument("--momentum", type=float, default=0.0)
    parser.add_argument("--numpy", action="store_true", help="do not use numba")
    chosen = parser.parse_args()
    numba = kernels.AVAILABLE and not chosen.numpy
    times = time_updates(chosen.size, chosen.workers, chosen.updates, chosen.optimizer, chosen.momentum, numba)
    print(f"{chosen.optimizer}, {chosen.size:,} parameters: median {1e3 * statistics.median(times):.3f} ms")


if __name__ == "__main__":
    main()
