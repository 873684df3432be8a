"""Warnings about a run that has probably learnt nothing, or less than it could. Each has its own function."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.client.connection.status import Status
from paramserver.client.connection.updates import Point, Validation
from paramserver.models.built_in import BUILT_IN
from paramserver.models.embeddings import with_rows
from paramserver.models.loading.access import Access
from paramserver.models.loading.session_objects import PREFIX
from paramserver.models.model import Model, call
from paramserver.server.engine.stopping import error_feedback_advice
from paramserver.tabular.linear_units import LINEAR_MODELS
from paramserver.tabular.readers.data_profile import visible_files
from paramserver.tabular.readers.formats import open_data
from paramserver.tabular.shards.conversion import have_missing_values
from paramserver.tabular.shards.scoring import batch_without_labels
from paramserver.tabular.sparse import copy_rows
from paramserver.tabular.training_data import encoding_of, predicts_classes
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ParamserverError, how_to_set
from paramserver.wire.job.schema import NEEDED_BY_SEARCH, Job

#: Number of final losses that must all exceed the first to count as a rise. One alone may be due to an unusual batch.
FINAL_LOSS_COUNT = 10
#: Number of training rows that are sampled to check whether all predictions are the same.
SAMPLE_ROWS = 1000
#: The prediction check rereads the training data, so it is skipped if the data has more values than this.
MAX_REREAD_VALUES = 1 << 21

#: The topic of the warning of `still_falling`, by which a log filter can recognise it.
STILL_FALLING = "still_falling"
#: A loss below this share of an untrained model's loss leaves little to gain.
LOW_LOSS_FRACTION = 0.05
#: Minimum fall in the last quarter of a run, as a share of an untrained model's loss.
MIN_LOSS_DROP = {"linear": 0.005, "other": 0.01}
#: With fewer steps than this, a network's loss is compared between the two halves of the run.
SHORT_RUN_STEPS = 50
#: A model also lowers its loss by memorising noise. We attribute a relative drop of features / rows to this for every
#: `MEMORISATION_EPOCHS` epochs, up to `MAX_MEMORISATION` times. These values were tuned on public tables of many sizes.
MEMORISATION_EPOCHS = 30
MAX_MEMORISATION = {"linear": 0.25, "other": 3.0}


def not_converged(job: Job, status: Status) -> str:
    """Warn if the search for the minimum ended at its last step."""
    steps = min(status.clock, default=0)
    if not job.optimizer.uses_line_search or status.cause != "steps":
        return ""
    return (
        f"lbfgs has not found the minimum after {steps} steps: set {_longer_run_setting(job, steps)}, or a higher "
        "penalty l2 in the options of the model"
    )


def still_falling(job: Job, status: Status, history: Sequence[Point], best: Validation | None, features: int) -> str:
    """Warn if the steps ran out while the loss was falling by more than noise and memorising explain."""
    if status.cause != "steps" or job.optimizer.uses_line_search or job.privacy is not None or len(history) < 2:
        return ""
    end = history[-1]
    is_linear = job.task.use in LINEAR_MODELS
    if best is not None and best.step < 0.75 * end.step:
        # More training has not improved the validation score.
        return ""
    untrained_loss = _untrained_loss(job, status.stats) or abs(history[0].loss)
    before, last, noise = _last_losses(history, is_linear)
    kind = "linear" if is_linear else "other"
    memorised = features / status.stats.rows * min(end.epoch / MEMORISATION_EPOCHS, MAX_MEMORISATION[kind])
    min_drop = max(2 * noise, (MIN_LOSS_DROP[kind] + memorised) * untrained_loss)
    if not (before - last > min_drop and abs(last) > LOW_LOSS_FRACTION * untrained_loss):
        return ""
    advice = f"set {_longer_run_setting(job, end.epoch)}"
    allows_lbfgs = all(attrgetter(key)(job) == value for key, value in NEEDED_BY_SEARCH.items() if "batch" not in key)
    if is_linear and allows_lbfgs and not job.task.start:
        advice += ', or use the optimizer "lbfgs", without batch_size, epochs, steps and other optimizer settings'
    return f"the loss is still falling after {end.step} steps (most recently from {before:.4g} to {last:.4g}): {advice}"


def _last_losses(history: Sequence[Point], is_linear: bool) -> tuple[float, float, float]:
    """Return the mean losses of the last two quarters of a run, and the standard error of their difference."""
    losses = np.array([point.loss for point in history])
    epochs = int(history[-1].epoch + 1e-6)
    if epochs >= 3:
        # Average the losses per epoch. Every complete epoch covers the same rows, so this removes the batch noise.
        whole = losses[: round(len(losses) * epochs / history[-1].epoch)]
        losses = np.array([part.mean() for part in np.array_split(whole, min(len(whole), epochs))])
    elif len(losses) < SHORT_RUN_STEPS and not is_linear:
        # Compare halves instead: noise would hide the drop within a quarter, and a network rarely converges this soon.
        before, last = np.array_split(losses, 2)
        return before.mean(), last.mean(), 0.0
    count = max(1, len(losses) // 4)
    noise = np.diff(losses[-max(4, 2 * count) :]).std() / math.sqrt(count) if epochs < 3 or count > 1 else 0.0
    return losses[-2 * count : -count].mean(), losses[-count:].mean(), noise


def _untrained_loss(job: Job, stats: pb.DatasetStats) -> float:
    """Return the loss of a built-in model that ignores the features; 0 if it is not known."""
    if job.task.use in BUILT_IN and predicts_classes(job, stats):
        return math.log(max(2, stats.classes))
    return stats.label_deviation**2


def _longer_run_setting(job: Job, epochs: float) -> str:
    """Return the setting that trains ten times as long as a run of this many epochs."""
    if job.train.steps is not None:
        return f"steps={10 * job.train.steps}"
    return f"epochs={math.ceil(10 * (job.train.epochs or round(epochs)))}"


def loss_has_risen(job: Job, stats: pb.DatasetStats, history: Sequence[Point]) -> str:
    """Warn if the loss is higher at the end than at the start."""
    if len(history) < 2 or job.privacy is not None:
        return ""
    count = min(FINAL_LOSS_COUNT, len(history) // 2)
    # With tiny batches, use the highest of the first few losses as the baseline. A model is initialised to the mean
    # label of its first batch, so the very first loss is misleadingly low.
    is_tiny = 0 < job.data.batch_size < FINAL_LOSS_COUNT
    first = max(point.loss for point in history[: count if is_tiny else 1])
    last = history[-count:]
    # Require a large rise after a warm start, where the first loss is already low, and in a short run, where a small
    # difference is just noise.
    margin = abs(first) if job.task.start or len(history) < 2 * FINAL_LOSS_COUNT else 0.0
    if min(point.loss for point in last) <= first + margin:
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
    best: Validation | None,
    model: Model,
    theta: Mapping[str, NDArray[Any]],
    access: Access,
) -> dict[str, str]:
    """Return all warnings about a finished run, keyed by topic."""
    # Each key of an embedding table is a feature.
    keys = sum(values.size for name, values in theta.items() if name.endswith(".keys"))
    features = keys or encoding_of(job, status).features
    warnings = {"not_converged": not_converged(job, status), "has_risen": loss_has_risen(job, status.stats, history)}
    if not warnings["has_risen"]:
        warnings[STILL_FALLING] = still_falling(job, status, history, best, features)
    # Check the predictions only if there is no warning yet, since any of the above would explain poor predictions.
    if not any(warnings.values()):
        # Skip the check on errors: the data may exist only on other machines, or be read differently there.
        with suppress(ParamserverError, OSError):
            warnings["same_prediction"] = same_prediction(*_sample_predictions(job, status, model, theta, access))
    warnings["rows_removed"] = rows_removed(job, status)
    return {topic: text for topic, text in warnings.items() if text}


def _is_cheap_to_open(name: str, access: Access) -> bool:
    if name.startswith((PREFIX, "builtin:")):
        return True
    files = visible_files(name, access)
    # Large files are not sampled: if they are sorted, a good model predicts the same for all of their first rows.
    return files is not None and not files.is_large


def _sample_predictions(
    job: Job, status: Status, model: Model, theta: Mapping[str, NDArray[Any]], access: Access
) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return predictions for evenly spaced training rows, and all labels; both empty if reading would be slow."""
    name = job.data.source
    stats = status.stats
    is_small = 0 < stats.rows * stats.features <= MAX_REREAD_VALUES
    if job.task.use not in BUILT_IN or job.data.sites or not is_small or not _is_cheap_to_open(name, access):
        return np.empty(0), np.empty(0)
    source = open_data(job, access, stats)
    x, y = source.read(0, source.rows)
    rows = np.unique(np.linspace(0, source.rows - 1, SAMPLE_ROWS, dtype=np.int64))
    if job.data.missing == "drop":
        rows = rows[~have_missing_values(x)[rows]]
    batch = batch_without_labels(copy_rows(x, rows), source, encoding_of(job, status), job, name)
    return np.asarray(call(model, "predict", with_rows(model, theta, batch, job.train.seed), batch)), y
