"""The length of a job in steps, which follows from its settings and the number of rows."""

from __future__ import annotations

import math
from collections.abc import Sequence
from fractions import Fraction

from paramserver.wire.job.schema import DEFAULT_STEPS, MAX_STEPS, Job

#: If neither `train.epochs` nor `train.steps` is set, a job takes this many epochs, or more for `train.min_steps`.
DEFAULT_EPOCHS = 10
#: `train.min_steps` can raise the default number of epochs up to this limit.
MAX_DEFAULT_EPOCHS = 100

#: Step limit for an optimizer that stops by itself, if neither `train.epochs` nor `train.steps` is set.
MAX_LINE_SEARCH_STEPS = 1000


class StepSchedule:
    """Divides a shard's batches into steps. Servers and workers derive the same schedule from the job and its rows.

    A step has at most `local_steps` batches. Where possible, an epoch is divided into steps of nearly equal length, so
    that a job of five epochs is the beginning of a job of ten. If `train.epochs` ends within a step, that step is
    shortened.

    Args:
        job: the job.
        rows: the number of rows of all shards.
        largest_shard_rows: the number of rows of the largest shard.
    """

    def __init__(self, job: Job, rows: int, largest_shard_rows: int) -> None:
        train = job.train
        epoch_rows = rows if job.data.batch_of == "step" else largest_shard_rows
        per_epoch = max(1, math.ceil(epoch_rows / job.data.batch_size)) if job.data.batch_size else 1
        self.batches_per_epoch = per_epoch
        #: The mean over the steps that are not shortened.
        self.batches_per_step = Fraction(train.local_steps)
        if job.online is not None or (train.steps is None and train.local_steps <= per_epoch):
            steps = max(math.ceil(per_epoch / train.local_steps), min(per_epoch, _min_exchanges(job, rows)))
            self.batches_per_step = Fraction(per_epoch, steps)
        self._total_batches = None if train.epochs is None else math.ceil(train.epochs * per_epoch)

    def batches(self, step: int) -> range:
        """Return the numbers of the batches of a step. There is at least one."""
        start = math.floor(step * self.batches_per_step)
        stop = math.floor((step + 1) * self.batches_per_step)
        if self._total_batches is not None and start < self._total_batches:
            stop = min(stop, self._total_batches)
        return range(start, stop)

    def epochs_after(self, steps: int) -> float:
        """Return the number of passes over the data that the first `steps` steps make."""
        return self.batches(steps - 1).stop / self.batches_per_epoch


def schedule_of(job: Job, rows: Sequence[int]) -> StepSchedule:
    """Return the schedule of a job, given each shard's row count."""
    return StepSchedule(job, sum(rows), max(rows))


def total_steps(job: Job, rows: Sequence[int]) -> int:
    """Return the number of steps of a job, given each shard's row count. No job takes more than `MAX_STEPS`."""
    if job.is_endless:
        return MAX_STEPS
    if job.train.updates is not None:
        return -(-job.train.updates // job.data.shards)
    if job.train.steps is not None:
        return job.train.steps
    if job.optimizer.uses_line_search and job.train.epochs is None:
        return MAX_LINE_SEARCH_STEPS
    schedule = schedule_of(job, rows)
    if job.train.epochs is None:
        batches = _default_batches(job, sum(rows), schedule.batches_per_epoch)
    else:
        batches = math.ceil(job.train.epochs * schedule.batches_per_epoch)
    return min(MAX_STEPS, math.ceil(batches / schedule.batches_per_step))


def counts_updates(job: Job) -> bool:
    """Return whether a step is any `data.shards` updates, so that fast shards make more of them than slow ones."""
    train = job.train
    return train.mode == "async" and (train.weighted or train.updates is not None or job.is_endless)


def finished_steps(job: Job, clocks: Sequence[int], empty_pushes: int) -> int:
    """Return the number of steps that a job has finished. This is the only definition of a job's step.

    Args:
        clocks: the next step of each shard.
        empty_pushes: how many of the shards' steps have made no update, because a program has pushed None.
    """
    if counts_updates(job):
        updates = sum(clocks) - empty_pushes
        # The last step is shorter if `train.updates` is not a multiple of the shards.
        return total_steps(job, ()) if updates == job.train.updates else updates // len(clocks)
    if job.train.mode == "async" and job.program is not None:
        # The other ranks train on without an absent one, so it must not freeze the curve and the stop rules.
        return sum(clocks) // len(clocks)
    return min(clocks)


def steps_per_epoch(job: Job, rows: Sequence[int]) -> float:
    """Return the number of steps per epoch, given each shard's row count. With local steps it may be a fraction."""
    if job.program is not None:
        return 0.0
    schedule = schedule_of(job, rows)
    return float(schedule.batches_per_epoch / schedule.batches_per_step)


def total_epochs(job: Job, rows: Sequence[int]) -> float:
    """Return the number of passes over the data that all steps make, given each shard's row count."""
    if job.program is not None:
        return 0.0
    return schedule_of(job, rows).epochs_after(total_steps(job, rows))


def has_more_time(saved: Job, job: Job) -> bool:
    """Return whether `job` raises or removes the time limit of `saved`."""
    return 0 < saved.stop.max_seconds < (job.stop.max_seconds or math.inf)


def _min_exchanges(job: Job, rows: int) -> int:
    """Return the number of steps that an epoch should have at least."""
    if (online := job.online) is None:
        return 1
    return min(online.max_exchanges, max(online.min_exchanges, rows // online.rows_per_exchange))


def _default_batches(job: Job, rows: int, per_epoch: int) -> int:
    """Return the number of batches of a job that sets neither `train.epochs` nor `train.steps`."""
    # Enforce a minimum: on a small dataset, the default epochs give too few steps to learn anything.
    minimum = min(job.train.min_steps, max(DEFAULT_STEPS, MAX_DEFAULT_EPOCHS * per_epoch))
    if (online := job.online) is None:
        return max(DEFAULT_EPOCHS * per_epoch, minimum)
    epochs = min(online.epochs, max(1, online.max_examples // rows)) if online.max_examples else online.epochs
    # Such a model takes a step for every example, so it needs no minimum unless the user sets one.
    return max(epochs * per_epoch, 0 if job.train.min_steps == DEFAULT_STEPS else minimum)
