"""Times the server's work on an update alone: `python -m benchmarks.apply [--size N] [--optimizer NAME] [--numpy]`.

For work on the optimizers: it adds up the gradients of a round and applies them, without messages or processes.
"""

from __future__ import annotations

import argparse
import statistics
import time

import numpy as np

from paramserver.server.engine.events import GradientHeader
from paramserver.server.partition.round_sum import GradientValues, PendingGradients
from paramserver.server.partition.update import BLOCK_BYTES, Updater
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors import kernels
from paramserver.wire.tensors.layout import Layout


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
    layout = Layout([("theta", (size,))], "float32")
    update, pending = Updater(job, BUILT_IN, layout, block, updates, numba), PendingGradients(job, layout, block)
    theta, *gradients = (np.full(size, 0.5, np.float32) for _ in range(workers + 1))
    for shard, gradient in enumerate(gradients):
        pending.hold((shard, 1), GradientValues([gradient[start : start + block] for start in range(0, size, block)]))
    headers = [GradientHeader("worker", shard, 1, 0, 0, 1, 1.0) for shard in range(workers)]
    times = []
    for number in range(updates + 1):
        started = time.perf_counter()
        update.apply(theta, pending.summed(headers), number + 1, number, headers)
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
