"""The length of a job in steps, which follows from its settings and the number of rows."""

from __future__ import annotations

import math
from collections.abc import Sequence

from paramserver.wire.job.schema import DEFAULT_STEPS, MAX_STEPS, Job

#: If neither `train.epochs` nor `train.steps` is set, a job takes this many epochs, or more for `train.min_steps`.
DEFAULT_EPOCHS = 10
#: `train.min_steps` can raise the default number of epochs up to this limit.
MAX_DEFAULT_EPOCHS = 100

#: Step limit for an optimizer that stops by itself, if neither `train.epochs` nor `train.steps` is set.
MAX_LINE_SEARCH_STEPS = 1000


def total_steps(job: Job, rows: Sequence[int]) -> int:
    """Return the number of steps per shard, given each shard's row count. A step is `local_steps` batches."""
    if job.train.steps is not None:
        return job.train.steps
    if job.optimizer.uses_line_search and job.train.epochs is None:
        return MAX_LINE_SEARCH_STEPS
    epochs = DEFAULT_EPOCHS if job.train.epochs is None else job.train.epochs
    steps = math.ceil(epochs * _batches_per_epoch(job, rows) / job.train.local_steps)
    if job.train.epochs is None:
        # Enforce a minimum: on a small dataset, the default epochs give too few steps to learn anything.
        batches = min(job.train.min_steps, max(DEFAULT_STEPS, MAX_DEFAULT_EPOCHS * _batches_per_epoch(job, rows)))
        steps = max(steps, math.ceil(batches / job.train.local_steps))
    return min(MAX_STEPS, steps)


def steps_per_epoch(job: Job, rows: Sequence[int]) -> float:
    """Return the number of steps per epoch, given each shard's row count. With local steps it may be a fraction."""
    if job.program is not None:
        return 0.0
    return _batches_per_epoch(job, rows) / job.train.local_steps


def _batches_per_epoch(job: Job, rows: Sequence[int]) -> int:
    """Return the number of batches per epoch. `batch_of` decides whether all rows count, or the largest shard."""
    batch = job.data.batch_size
    largest = sum(rows) if job.data.batch_of == "step" else max(rows)
    return math.ceil(largest / batch) if batch else 1
