"""The highest learning rates that a model's curvature allows, for jobs with `optimizer.limit_rate`.

Gradient descent diverges at rates above 2 / L, where L is the largest eigenvalue of the Hessian. The limit here is
1 / L, because L is measured on a sample, and only at the first θ.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np

from paramserver.models.batches import Batch
from paramserver.models.model import Model, Params, call, classifies
from paramserver.wire.errors import JobError, how_to_set
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array
from paramserver.worker.data.job_data import JobData

#: The curvature is measured on about this many rows, in at most `MAX_BATCHES` batches of at most `MAX_BATCH_ROWS`.
SAMPLE_ROWS = 1024
MAX_BATCHES = 32
MAX_BATCH_ROWS = 256
#: Only this many rows of a shard are searched for an outlier.
MAX_SCANNED_ROWS = 250_000
#: With at most this many values, one worker can read all shards, and so finds an outlier in any of them.
MAX_SMALL_VALUES = 20_000_000
#: The rate of local steps if the curvature allows it. The server's rate may be that of an adaptive optimizer.
LOCAL_RATE = 0.1
#: At a lower rate, the ever shorter steps of Adagrad would not carry a new model's weights far enough.
MIN_ADAGRAD_RATE = 0.05
#: If a feature's root mean square is above this, no single rate suits both its weight and the intercept.
MAX_FEATURE_SIZE = 30.0


def has_plain_steps(job: Job) -> bool:
    """Return whether the server's steps are proportional to the gradient, so that their rate needs a limit."""
    optimizer = job.optimizer
    # Adagrad's first steps are plain ones too, and too long for the squared error. Its sums usually correct that soon,
    # but not in the few steps of a warm start, or in the few exchanges of local steps.
    is_adagrad = optimizer.name == "adagrad" and optimizer.initial_accumulator > 0
    has_few_updates = bool(job.task.start) or job.train.uses_local_steps
    is_plain_adagrad = is_adagrad and has_few_updates and job.task.use == "linear_regression"
    # A difference is already the result of steps.
    return (optimizer.name == "sgd" or is_plain_adagrad) and job.train.local_update != "difference"


def server_rate(model: Model, data: JobData, theta: Params, shard: int, square_sums: Mapping[str, Array]) -> float:
    """Return the learning rate of a job that `has_plain_steps`, lowered if it could diverge.

    `square_sums` is the state that Adagrad continues from, by tensor; empty if it has none.
    """
    job = data.job
    optimizer = job.optimizer
    train = job.train
    rows = _rows_per_batch(data) * job.data.shards
    # Momentum multiplies a gradient's total effect by 1 / (1 − momentum).
    factor = 1 / (1 - optimizer.momentum)
    if train.weighted:
        # A slow shard's gradient can count this many times.
        factor *= train.staleness + 1
    if train.reduce == "sum":
        factor *= rows * train.local_steps
    if optimizer.name == "adagrad":
        sums = [values.ravel() for values in square_sums.values()]
        factor /= math.sqrt(max(optimizer.initial_accumulator, np.concatenate(sums).mean() if sums else 0))
        # The local steps flatten their mean gradient, by up to their number. Shards differ, so use less of that.
        factor /= math.sqrt(train.local_steps)
        # Adagrad shortens its steps by itself when it meets unusual rows, so only the typical curvature counts.
        rows = MAX_BATCH_ROWS
    curvature = _batch_curvature(model, data, theta, shard, rows) + optimizer.weight_decay
    if optimizer.name == "sgd":
        for each in _readable_shards(data, shard):
            was_read = data.has_read(each)
            curvature = max(curvature, _outlier_curvature(model, data, theta, each) / rows)
            if job.data.contiguous_shards:
                curvature = max(curvature, _batch_curvature(model, data, theta, each, rows))
            if not was_read:
                data.forget(each)
    lowest = MIN_ADAGRAD_RATE if optimizer.name == "adagrad" and not job.task.start else 0.0
    return max(_limited(optimizer.learning_rate, factor * curvature), lowest, optimizer.final_learning_rate)


def local_rate(model: Model, data: JobData, theta: Params, shard: int) -> float:
    """Return the learning rate of a shard's local steps."""
    rows = _rows_per_batch(data)
    of_outlier = _outlier_curvature(model, data, theta, shard) / rows
    return _limited(LOCAL_RATE, max(of_outlier, _batch_curvature(model, data, theta, shard, rows)))


def _readable_shards(data: JobData, shard: int) -> Sequence[int]:
    """Return all shards if this worker can read them quickly, and otherwise only its own."""
    stats = data.stats
    is_small = stats.rows * max(stats.features, len(stats.columns), data.job.data.shards) <= MAX_SMALL_VALUES
    return range(data.job.data.shards) if is_small and not data.job.data.sites else [shard]


def _limited(rate: float, curvature: float) -> float:
    if rate * curvature <= 1 or not math.isfinite(curvature):
        return rate
    # Two digits are easy to copy into a job, and hide the rounding errors of the machine.
    return min(rate, float(f"{1 / curvature:.2g}"))


def _rows_per_batch(data: JobData) -> float:
    """Return the mean number of rows in a batch of one shard."""
    section = data.job.data
    step_rows = section.batch_size * (section.shards if section.batch_of == "shard" else 1)
    return min(step_rows or data.stats.rows, data.stats.rows) / section.shards


def _batch_curvature(model: Model, data: JobData, theta: Params, shard: int, rows: float) -> float:
    """Return the highest curvature among some batches of this size. Smaller batches have a higher curvature."""
    return max(float(call(model, "max_curvature", theta, batch)) for batch in _sample(data, shard, math.ceil(rows)))


def _outlier_curvature(model: Model, data: JobData, theta: Params, shard: int) -> float:
    """Return the curvature of the loss of a shard's largest row. One such row can make a regression diverge."""
    shard_data = data.shard(shard)
    rows = min(shard_data.rows, MAX_SCANNED_ROWS)
    sizes = []
    for start in range(0, rows, SAMPLE_ROWS):
        batch = shard_data.batch_of(np.arange(start, min(rows, start + SAMPLE_ROWS)), 0)
        if classifies(model, batch):
            # The log loss of a row has a bounded slope, so its overshoot does not grow.
            return 0.0
        sizes.append(_squared_norms(batch) * (1 if batch.weights is None else batch.weights))
    largest = np.argmax(np.concatenate(sizes), keepdims=True)
    return float(call(model, "max_curvature", theta, shard_data.batch_of(largest, 0)))


def _squared_norms(batch: Batch) -> Array:
    x = batch.flat
    if isinstance(x, np.ndarray):
        return np.asarray(np.square(x, dtype=np.float64).sum(axis=1))
    row_of_entry = np.repeat(np.arange(batch.n), np.diff(x.indptr))
    return np.asarray(np.bincount(row_of_entry, np.square(x.data, dtype=np.float64), batch.n), np.float64)


def _sample(data: JobData, shard: int, batch_rows: int) -> list[Batch]:
    """Return batches of random rows of a shard. They depend only on the job and the data."""
    shard_data = data.shard(shard)
    size = min(batch_rows, MAX_BATCH_ROWS, shard_data.rows)
    count = min(MAX_BATCHES, min(SAMPLE_ROWS, shard_data.rows) // size)
    rows = np.random.default_rng([data.job.train.seed, shard]).choice(shard_data.rows, (count, size), replace=False)
    return [shard_data.batch_of(np.sort(each), 0) for each in rows]


def check_feature_sizes(data: JobData, shard: int) -> None:
    """Raise `JobError` if dense features are so large that no default rate is likely to work."""
    job = data.job
    if job.data.standardize:
        return
    batch = _sample(data, shard, MAX_BATCH_ROWS)[0]
    if not isinstance(batch.x, np.ndarray):
        return
    size = math.sqrt(np.square(batch.flat, dtype=np.float64).mean(axis=0).max())
    if size > MAX_FEATURE_SIZE:
        raise JobError(
            f"{job.optimizer.name} has no default learning rate for unscaled features, and one feature has values "
            f"of about {size:,.0f}: set {how_to_set('data.standardize', True)}, or set learning_rate"
        )
