"""Tells the user when a PyTorch or JAX model would train faster with fewer shards.

Each shard has its own forward and backward pass, with a fixed cost. The default number of shards is the same for any
number of workers, so that the result is the same too.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from paramserver.client.connection.updates import Point
from paramserver.client.progress.view import View
from paramserver.wire.job.schema import Job

#: If one shard's pass takes longer than this, its fixed cost hardly matters.
SHORT_PASS_S = 0.025
#: Steps are timed for at least this long. A shorter job has little to gain.
MIN_TIMED_S = 1.0


def count_processes(view: View) -> int:
    """Return the computing processes of a job's workers; 0 while one is missing, because the count would be too low."""
    workers = view.status.workers
    if view.dead or any(worker.state != "ready" for worker in workers):
        return 0
    return sum(max(1, worker.processes) for worker in workers)


def fewer_shards_advice(job: Job, processes: int, history: Sequence[Point]) -> str:
    """Return one line if a process computes several shards with short steps, or else an empty string."""
    if not (0 < processes < job.data.shards and history and _shards_only_divide_batches(job)):
        return ""
    # Leave out the first step, which may include reading and compiling.
    seconds = history[-1].seconds - history[0].seconds
    steps = history[-1].step - history[0].step
    passes = math.ceil(job.data.shards / processes)
    if not MIN_TIMED_S <= seconds < steps * passes * SHORT_PASS_S:
        return ""
    return (
        f"a process runs this model {passes} times in each step, once per shard, so shards={processes} would be faster "
        "(data.shards in a job file). That changes the result slightly, so start a new run to use it"
    )


def _shards_only_divide_batches(job: Job) -> bool:
    """Return whether another number of shards would leave the method and the size of an update as they are."""
    train = job.train
    data = job.data
    if data.sites or data.shard_weights or data.contiguous_shards or data.batch_of != "step" or job.privacy is not None:
        return False
    has_plain_rounds = train.mode == "sync" and not train.backup_workers and not train.uses_local_steps
    return has_plain_rounds and train.reduce == "mean" and not train.is_robust and not train.refuse_norm
