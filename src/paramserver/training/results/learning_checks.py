"""Warnings about a run that has probably learnt nothing, or less than it could. Each has its own function."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np

from paramserver.client.connection.status import Status
from paramserver.client.connection.updates import Point, Validation
from paramserver.models.built_in import BUILT_IN
from paramserver.server.engine.stopping import error_feedback_advice, learning_rate_setting
from paramserver.tabular.recipes import CLICK_MODELS, LINEAR_MODELS
from paramserver.tabular.solvers import online_rate
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import how_to_set
from paramserver.wire.job.schema import Job

#: Number of final losses that must all exceed the first to count as a rise. One alone may be due to an unusual batch.
FINAL_LOSS_COUNT = 10
#: A held-out loss is clearly worse than that of a constant if it is higher by this share.
CLEARLY_WORSE = 0.02
#: A loss is still falling if this share of its gain over a constant came after the second quarter of the steps.
LATE_FALL = 0.25
#: That part of the fall must also exceed this many standard errors.
MIN_STANDARD_ERRORS = 3
#: A shorter curve has too few points to estimate its noise.
MIN_CURVE_POINTS = 8
#: A model needs about this many steps on batches before it starts to memorise rows.
STEPS_TO_MEMORISE = 50
#: A rate for single examples is low if it is below this share of the default.
LOW_RATE_SHARE = 0.25
#: A model has little left to learn if its loss is below this share of a constant's loss.
SMALL_LOSS_SHARE = 0.1


def after_training(
    job: Job, status: Status, history: Sequence[Point], best: Validation | None, test_scores: Mapping[str, float]
) -> list[str]:
    """Return all warnings about a finished run."""
    if status.job_json:
        # The advice must name the learning rate that the job has run with.
        job = Job.from_json(status.job_json)
    # The server itself warns of a large rise.
    has_diverged = any(warning.topic == pb.TOPIC_DIVERGED for warning in status.message.warnings)
    # The losses of single batches are noisy. A new model that beats a constant has learnt, whatever they say.
    has_learnt = 0 <= status.loss < status.constant_loss and not job.task.start
    warnings = [
        *status.warnings,
        "" if has_diverged or has_learnt else loss_has_risen(job, status.stats, history),
        "" if status.warnings else still_falling(job, status, history),
        low_click_rate(job, status),
        missed_target(job, status),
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


def still_falling(job: Job, status: Status, history: Sequence[Point]) -> str:
    """Warn if a built-in model has run out of steps long before its loss levelled off."""
    # A warm start is short on purpose, and L-BFGS has its own warning.
    is_exempt = job.task.start or job.optimizer.uses_line_search or status.is_loss_recent
    if is_exempt or status.cause != "steps" or not history or _may_memorise(job, history[-1].step):
        return ""
    losses = np.array([point.loss for point in history])
    if len(losses) < MIN_CURVE_POINTS:
        before, last, error = losses[(len(losses) - 1) // 2], status.loss, 0.0
    else:
        quarter = len(losses) // 4
        before, last = losses[quarter : 2 * quarter].mean(), losses[-quarter:].mean()
        error = math.hypot(*np.diff(losses[-2 * quarter :])) / math.sqrt(2) / quarter
    # With a rare class, most of the fall from the first loss only learns the share of that class.
    gain = status.constant_loss - status.loss if status.constant_loss else losses[0] - last
    if gain <= 0 or before - last <= max(LATE_FALL * gain, MIN_STANDARD_ERRORS * error):
        return ""
    return (
        f"the loss was still falling at the end: {before:.3g} midway, then {last:.3g}. Train for more "
        f"{'steps' if job.train.steps else 'epochs'}, use smaller batches, or raise {learning_rate_setting(job)}"
    )


def _may_memorise(job: Job, steps: int) -> bool:
    """Return whether the training loss may keep falling although the model no longer improves on new rows."""
    use = job.task.use
    if use in LINEAR_MODELS:
        return False
    if job.online is None:
        return use not in BUILT_IN or steps >= STEPS_TO_MEMORISE
    # A matrix factorization that learns example by example memorises rows unless its rate is low.
    return use in CLICK_MODELS or not _has_low_online_rate(job)


def _has_low_online_rate(job: Job) -> bool:
    rate = job.train.local_learning_rate or math.inf
    return job.online is not None and rate < LOW_RATE_SHARE * online_rate(job.task.use, job.data.shards)


def low_click_rate(job: Job, status: Status) -> str:
    """Warn if a click model ends with a high loss at a low rate.

    A low rate keeps the weights small, so the loss levels off too early for `still_falling` to notice.
    """
    if job.task.use not in CLICK_MODELS or not _has_low_online_rate(job):
        return ""
    # A warm start may take small steps on purpose, and a stopped job can have a high loss at any rate.
    if job.task.start or status.cause not in ("steps", "converged", "validation"):
        return ""
    if status.is_loss_recent or status.loss < SMALL_LOSS_SHARE * status.constant_loss:
        return ""
    return (
        f"{job.task.use} has probably not found the minimum: its loss is {status.loss:.3g}, and its learning rate of "
        f"{job.train.local_learning_rate:g} is far below the default of 1. The model chooses its own step sizes. "
        "To compare, train it without learning_rate and local_learning_rate"
    )


def missed_target(job: Job, status: Status) -> str:
    """Warn if a job has stopped at its target, but the loss of its result is clearly above the target."""
    if status.cause != "missed_target":
        return ""
    return (
        f"the result has a loss of {status.loss:.6g}, although the last steps reached target_loss="
        f"{job.stop.target_loss:g}. Set a lower target, or use validation and early_stopping instead"
    )


def rows_removed(job: Job, status: Status) -> str:
    """Say how many rows were removed from embedding tables to stay within their limits."""
    if not status.removed_rows:
        return ""
    limits = {"table_max_rows": job.server.table_max_rows, "table_max_age": job.server.table_max_age}
    named = " and ".join(f"server.{name} = {limit}" for name, limit in limits.items() if limit)
    return f"{named} removed {status.removed_rows:,} rows from embedding tables: raise the limit to keep more of them"
