"""Warnings after a training that has probably learnt nothing, or less than it could; one function for each."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.client.connection.client import Point
from paramserver.client.connection.status import Status
from paramserver.models.built_in import BUILT_IN
from paramserver.models.embeddings import with_rows
from paramserver.models.loading.access import Access
from paramserver.models.loading.session_objects import PREFIX
from paramserver.models.model import Model, call
from paramserver.server.engine.stopping import error_feedback_advice
from paramserver.tabular.readers.formats import open_data
from paramserver.tabular.shards.conversion import have_missing_values
from paramserver.tabular.shards.scoring import batch_without_labels
from paramserver.tabular.sparse import take_rows
from paramserver.tabular.training_data import encoding_of
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ParamserverError, how_to_set
from paramserver.wire.job.schema import Job

#: Number of final losses that must all exceed the first to count as a rise. One alone may be due to an unusual batch.
LAST = 10
#: Rows of the training data whose predictions are compared.
SAMPLE = 1000
#: Training data with more values are not read again.
SMALL_VALUES = 1 << 21


def not_converged(job: Job, status: Status) -> str:
    """Warn if the search for the minimum ended at its last step."""
    steps = min(status.clock, default=0)
    if not job.optimizer.uses_line_search or status.cause != "steps":
        return ""
    return (
        f"lbfgs has not found the minimum after {steps} steps: set epochs={10 * steps}, or a higher penalty l2 "
        "in the options of the model"
    )


def loss_has_risen(job: Job, stats: pb.DatasetStats, history: Sequence[Point]) -> str:
    """Warn if the loss is higher at the end than at the start."""
    if len(history) < 2 or job.privacy is not None:
        return ""
    count = min(LAST, len(history) // 2)
    # A model begins at the mean label of its first batch, so the loss of a tiny first batch is too low.
    is_tiny = 0 < job.data.batch_size < LAST
    first, last = max(point.loss for point in history[: count if is_tiny else 1]), history[-count:]
    # After a warm start, the first loss is already low, and other batches may have slightly higher losses. After only
    # a few steps, a small difference is noise.
    is_vague = job.task.start or len(history) < 2 * LAST
    if min(point.loss for point in last) <= first + abs(first) * bool(is_vague):
        return ""
    scaling = "" if job.data.standardize or not stats.features else f", or set {how_to_set('data.standardize', True)}"
    return (
        f"the loss has risen from {first:.6g} to {last[-1].loss:.6g}: {error_feedback_advice(job)}lower learning_rate="
        f"{job.optimizer.learning_rate:g}{scaling}"
    )


def rows_removed(job: Job, status: Status) -> str:
    """Say how many rows were removed from embedding tables to stay within their limits."""
    if not status.removed_rows:
        return ""
    limits = {"table_max_rows": job.server.table_max_rows, "table_max_age": job.server.table_max_age}
    named = " and ".join(f"server.{name} = {limit}" for name, limit in limits.items() if limit)
    return f"{named} removed {status.removed_rows:,} rows from embedding tables: raise the limit to keep more of them"


def same_prediction(predicted: NDArray[Any], labels: NDArray[Any]) -> str:
    """Warn if the model predicts the same for all rows, although their labels differ."""
    if not len(predicted) or (predicted != predicted[0]).any() or (labels == labels[0]).all():
        return ""
    other = (
        "the learning rate is too high" if predicted.dtype.kind == "f" else "a class is so rare that it needs weights"
    )
    return (
        f"the model predicts the same for all of {len(predicted)} rows of the training data, although their labels "
        f"differ: either the features say nothing about the label, or {other}"
    )


def after_training(
    job: Job,
    status: Status,
    history: Sequence[Point],
    model: Model,
    theta: Mapping[str, NDArray[Any]],
    access: Access,
) -> list[str]:
    """Return all warnings about a training that has ended."""
    found = [*filter(None, [not_converged(job, status), loss_has_risen(job, status.stats, history)])]
    # These warnings would also explain poor predictions.
    if not found:
        # The data may exist only on other machines, or be read differently there.
        with suppress(ParamserverError, OSError):
            found.append(same_prediction(*_sample(job, status, model, theta, access)))
    return [*filter(None, [*found, rows_removed(job, status)])]


def _sample(
    job: Job, status: Status, model: Model, theta: Mapping[str, NDArray[Any]], access: Access
) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return predictions for evenly spaced training rows, and all labels; both empty if reading would be slow."""
    name, stats = job.data.source, status.stats
    is_here = name.startswith((PREFIX, "builtin:")) or (access.base / name).expanduser().exists()
    is_small = 0 < stats.rows * stats.features <= SMALL_VALUES
    if job.task.use not in BUILT_IN or job.data.sites or not is_here or not is_small:
        return np.empty(0), np.empty(0)
    source = open_data(job, access, stats)
    x, y = source.read(0, source.rows)
    rows = np.unique(np.linspace(0, source.rows - 1, SAMPLE, dtype=np.int64))
    if job.data.missing == "drop":
        rows = rows[~have_missing_values(x)[rows]]
    batch = batch_without_labels(take_rows(x, rows), source, encoding_of(job, status), job, name)
    return np.asarray(call(model, "predict", with_rows(model, theta, batch, job.train.seed), batch)), y
