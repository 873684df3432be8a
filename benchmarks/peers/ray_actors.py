"""Times rounds of a parameter server made of Ray actors: `python ray_actors.py SIZE WORKERS ROUNDS`.

In a round every worker pushes a float32 gradient, one actor applies their mean with SGD, and every worker gets the new
θ. Actors read arrays from Ray's object store without copying. The driver submits rounds ahead of time, so that no actor
waits for it. Prints one JSON object. Exit status 3 without Ray.
"""

from __future__ import annotations

import json
import os
import shutil
import statistics
import sys
import tempfile
import time
from itertools import pairwise
from typing import Any

# No usage statistics. Ray reads this when it is imported.
os.environ.update(RAY_USAGE_STATS_ENABLED="0", RAY_DEDUP_LOGS="0", RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO="0")

try:
    import numpy as np
    import ray
except ImportError:
    sys.exit(3)

WARM_UP = 0.2
RATE = 0.01
#: Number of rounds that the driver submits ahead.
AHEAD = 2


class Server:
    """Has θ, and records the end of every round."""

    def __init__(self, size: int, workers: int) -> None:
        self._theta = np.zeros(size, np.float32)
        self._total = np.empty_like(self._theta)
        self._rate = np.float32(RATE / workers)
        self._ends: list[float] = []

    def apply(self, *gradients: Any) -> Any:
        """Apply the mean of the gradients and return θ."""
        np.copyto(self._total, gradients[0])
        for gradient in gradients[1:]:
            np.add(self._total, gradient, out=self._total)
        np.multiply(self._total, self._rate, out=self._total)
        np.subtract(self._theta, self._total, out=self._theta)
        self._ends.append(time.perf_counter())
        return self._theta

    def ends(self) -> list[float]:
        """Return the ends of all rounds, in seconds."""
        return self._ends


class Worker:
    """Pushes a constant gradient when it has θ."""

    def __init__(self, size: int) -> None:
        self._gradient = np.full(size, 0.5, np.float32)

    def push(self, theta: Any) -> Any:
        """Return the gradient."""
        assert theta.size == self._gradient.size
        return self._gradient


def main() -> None:
    """Run the rounds and print the median."""
    size, workers, rounds = map(int, sys.argv[1:])
    folder = tempfile.mkdtemp(prefix="ray")
    # Room for the objects of the rounds in flight.
    store = max(256 << 20, 4 * size * (workers + 1) * (AHEAD + 2))
    try:
        ray.init(
            address="local",
            num_cpus=workers + 1,
            object_store_memory=store,
            include_dashboard=False,
            log_to_driver=False,
            logging_level="error",
            _node_ip_address="127.0.0.1",
            _temp_dir=folder,
        )
        server = ray.remote(Server).remote(size, workers)
        crew = [ray.remote(Worker).remote(size) for _ in range(workers)]
        theta = ray.put(np.zeros(size, np.float32))
        flight = []
        for _ in range(rounds):
            theta = server.apply.remote(*[worker.push.remote(theta) for worker in crew])
            flight.append(theta)
            if len(flight) > AHEAD:
                ray.wait([flight.pop(0)], fetch_local=False)
        last = ray.get(theta)
        ends = ray.get(server.ends.remote())
        np.testing.assert_allclose(last[[0, -1]], -RATE * 0.5 * rounds, rtol=1e-3)
    finally:
        ray.shutdown()
        shutil.rmtree(folder, ignore_errors=True)
    between = [later - earlier for earlier, later in pairwise(ends)]
    print(json.dumps({"median_ms": 1e3 * statistics.median(between[int(len(between) * WARM_UP) :])}))


if __name__ == "__main__":
    main()
