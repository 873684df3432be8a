"""Estimates whether worker processes would train a job faster than one process.

This module imports no processes and no clock.
"""

from __future__ import annotations

import math

#: Assumed times in seconds: to start a worker process, and to exchange tensors in each step.
WORKER_STARTUP_S, EXCHANGE_COST_S = 1.5, 0.003
#: The speed of a core while other cores compute too, relative to its speed alone.
PARALLEL_EFFICIENCY = 0.85


def seconds_saved(steps: int, step_s: float, shards: int, workers: int) -> float:
    """Return the seconds that workers would save on steps that take `step_s` in one process; negative if none.

    There are at least two workers, and each has a core and at least one shard.
    """
    # The worker with the most shards finishes last.
    gradients_s = step_s * math.ceil(shards / workers) / shards / PARALLEL_EFFICIENCY
    return steps * (step_s - gradients_s - EXCHANGE_COST_S) - workers * WORKER_STARTUP_S
