"""Warnings about a run that has probably learnt nothing, or less than it could. Each has its own function."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from paramserver.client.connection.status import Status
from paramserver.client.connection.updates import Point, Validation
from paramserver.server.engine.stopping import error_feedback_advice, learning_rate_setting
from paramserver.tabular.recipes import CLICK_MODELS
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import how_to_set
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import DIVERGED

#: Number of final losses that must all exceed the first to count as a rise. One alone may be due to an unusual batch.
FINAL_LOSS_COUNT = 10
#: A held-out loss is clearly worse than that of a constant if it is higher by this share.
CLEARLY_WORSE = 0.02


def after_training(
    job: Job, status: Status, history: Sequence[Point], best: Validation | None, test_scores: Mapping[str, float]
) -> list[str]:
    """Return all warnings about a finished run."""
    # The server itself warns of a large rise.
    has_diverged = any(text.startswith(DIVERGED) for text in status.warnings)
    warnings = [
        *status.warnings,
        "" if has_diverged else loss_has_risen(job, status.stats, history),
        worse_than_constant(job, best, test_scores),
        rows_removed(job, status),
    ]
    return [text for text in warnings if text]


def worse_than_constant(job: Job, best: Validation | None, test_scores: Mapping[str, float]) -> str:
    """Warn if the model is clearly worse on test or validation rows than the best constant prediction for them."""
    held_out = {"validation": {} if best is None else best.metrics}
    # Class weights shift the probabilities on purpose, and only the validation scores take that into account.
    if not job.data.class_weight:
        held_out = {"test": {name.removeprefix("test_"): value for name, value in test_scores.items()}, **held_out}
    for key, scores in held_out.items():
        if scores.get("d2", 0) < -CLEARLY_WORSE and "log_loss" in scores:
            loss = scores["log_loss"]
            constant = f"always predicting the share of each class gives {loss / (1 - scores['d2']):.3g}"
            return f"the model is worse than a constant: its log loss on the {key} data is {loss:.3g}, and {constant}"
        if scores.get("r2", 0) < -CLEARLY_WORSE and "rmse" in scores:
            loss = scores["rmse"]
            constant = f"always predicting the mean gives {loss / math.sqrt(1 - scores['r2']):.3g}"
            return f"the model is worse than a constant: its rmse on the {key} data is {loss:.3g}, and {constant}"
    return ""


def loss_has_risen(job: Job, stats: pb.DatasetStats, history: Sequence[Point]) -> str:
    """Warn if the loss is higher at the end than at the start."""
    is_click_model = job.task.use in CLICK_MODELS
    # With local steps, such a model reports the loss of each shard's own copy, which says little about θ.
    if len(history) < 2 or job.privacy is not None or (is_click_model and job.train.uses_local_steps):
        return ""
    count = min(FINAL_LOSS_COUNT, len(history) // 2)
    # With tiny batches, use the highest of the first few losses as the baseline. A model is initialised to the mean
    # label of its first batch, so the very first loss is misleadingly low.
    is_tiny = 0 < job.data.batch_size < FINAL_LOSS_COUNT
    first = max(point.loss for point in history[: count if is_tiny else 1])
    last = history[-count:]
    # Require a large rise where the first loss is already low, and in a short run, where a small difference is just
    # noise. A model for click data starts from the click rate, and rarely gets far below its loss.
    starts_low = job.task.start or is_click_model
    margin = abs(first) if starts_low or len(history) < 2 * FINAL_LOSS_COUNT else 0.0
    if min(point.loss for point in last) <= first + margin:
        return ""
    scaling = "" if job.data.standardize or not stats.features else f", or set {how_to_set('data.standardize', True)}"
    return (
        f"the loss has risen from {first:.6g} to {last[-1].loss:.6g}: {error_feedback_advice(job)}lower "
        f"{learning_rate_setting(job)}{scaling}"
    )


def rows_removed(job: Job, status: Status) -> str:
    """Say how many rows were removed from embedding tables to stay within their limits."""
    if not status.removed_rows:
        return ""
    limits = {"table_max_rows": job.server.table_max_rows, "table_max_age": job.server.table_max_age}
    named = " and ".join(f"server.{name} = {limit}" for name, limit in limits.items() if limit)
    return f"{named} removed {status.removed_rows:,} rows from embedding tables: raise the limit to keep more of them"
