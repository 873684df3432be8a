"""Losses that are not a mean over the examples: their denominators, and a check for those that state none."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from paramserver.models.framework_model import FrameworkModel
from paramserver.models.model import (
    Params,
)
from paramserver.wire.job.schema import Job
from paramserver.worker.data.job_data import JobData

NOT_ADDITIVE = "the losses of two half batches do not combine to the loss of both"
#: Relative differences below this may come from rounding.
_TOLERANCE = 1e-4
#: The steps after which `check_additive` runs. At first, all examples may have the same loss, which would hide a fault.
CHECKED_STEPS = (0, 16)
#: Number of shards that it checks, and the maximum number of rows from each.
_CHECKED_SHARDS, _CHECKED_ROWS = 4, 64


def inexact_loss_note(reason: str) -> str:
    """Return the note for a loss that depends on the number of shards."""
    return (
        f"{reason}, so a step may differ from the gradient of the whole batch: let the loss return "
        '{"loss": mean, "denominator": count}, or set shards=1'
    )


def last_denominator(job: Job, model: FrameworkModel, samples: int) -> float | None:
    """Return the denominator of the model's last loss; None if the shard counts by its number of samples."""
    denominator, doubt = model.last_denominator()
    is_mean = job.train.reduce == "mean" and not job.train.is_robust
    if denominator == 0:
        warnings.warn(
            "a shard's part of a batch has no target that counts, so it adds nothing to the gradient: if this is "
            "unexpected, check the masks and the ignored labels",
            stacklevel=1,
        )
    elif doubt and job.data.shards > 1:
        warnings.warn(inexact_loss_note(doubt), stacklevel=1)
    return denominator if is_mean and denominator != samples else None


def check_additive(model: FrameworkModel, data: JobData, theta: Params, shard: int, step: int, rows: int) -> None:
    """In a few steps, warn if the losses of shards do not combine to the loss of a whole batch of `rows` examples."""
    # A loss that is in doubt has a warning already.
    if (
        step not in CHECKED_STEPS
        or shard >= _CHECKED_SHARDS
        or data.job.data.shards == 1
        or model.last_denominator()[1]
    ):
        return
    opened = data.shard(shard)
    if not (half := min(max(2, rows), opened.rows, _CHECKED_ROWS) // 2):
        return

    def loss_of(chosen: NDArray[np.int64], step: int = step) -> tuple[float, float]:
        return model.loss_without_gradient(theta, opened.batch_of(chosen, step)) or (0.0, 0.0)

    chosen = np.random.default_rng([shard, step]).choice(opened.rows, 2 * half, replace=False)
    try:
        if is_additive(loss_of, chosen):
            return
        # A dataset may augment or pad its examples, so that a position does not keep its random numbers.
        examples = opened.batch_of(chosen, step).examples
        if examples is not None and not examples.are_in_memory and loss_of(chosen) != loss_of(chosen, step + 1):
            return
    except Exception:
        # Training itself never sees these batches, so their errors must not end it.
        return
    warnings.warn(inexact_loss_note(NOT_ADDITIVE), stacklevel=1)


def is_additive(loss_of: Callable[[NDArray[np.int64]], tuple[float, float]], rows: NDArray[np.int64]) -> bool:
    """Return whether the losses of two halves of a batch, weighted by their denominators, give the loss of the whole.

    For halves a and b, this compares the batches ab and ba with aa and bb. Every row has the same positions on both
    sides, so it also gets the same dropout masks.

    Args:
        loss_of: returns the loss and the denominator for some rows.
        rows: an even number of rows.
    """
    a, b = np.split(rows, 2)

    def combined(*batches: tuple[NDArray[np.int64], NDArray[np.int64]]) -> float:
        losses = [loss_of(np.concatenate(halves)) for halves in batches]
        total = sum(count for _, count in losses)
        return sum(loss * count for loss, count in losses if count) / total if total else 0.0

    mixed, apart = combined((a, b), (b, a)), combined((a, a), (b, b))
    return not math.isfinite(mixed) or math.isclose(mixed, apart, rel_tol=_TOLERANCE, abs_tol=1e-6)
