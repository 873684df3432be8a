"""Losses that are not a mean over the examples: their denominators, and a check for those that state none."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from paramserver.models.denominators import DENOMINATOR_ADVICE
from paramserver.models.framework_model import FrameworkModel
from paramserver.models.model import Params
from paramserver.wire.errors import ModelError
from paramserver.wire.job.schema import Job
from paramserver.worker.data.job_data import JobData

#: Relative differences below this may come from rounding.
_TOLERANCE = 1e-4
#: The steps after which `check_additive` runs. At first, all examples may have the same loss, which would hide a fault.
_CHECKED_STEPS = (0, 4, 16, 64)
#: Number of shards that `check_additive` checks.
_CHECKED_SHARDS = 4
#: Maximum number of rows that are checked in each shard.
_CHECKED_ROWS = 64


def last_denominator(job: Job, model: FrameworkModel, samples: int) -> float | None:
    """Return the denominator of the model's last loss; None if the shard counts by its number of samples.

    Raises:
        ModelError: if the loss needs a denominator and states none.
    """
    denominator, doubt = model.last_denominator()
    if denominator == 0:
        warnings.warn(
            "a shard's part of a batch has no target that counts, so it adds nothing to the gradient: if this is "
            "unexpected, check the masks and the ignored labels",
            stacklevel=1,
        )
    elif doubt and _combines_losses(job):
        _ask_for_denominator(job, doubt, "If it has no single denominator, set shards=1")
    return denominator if _is_mean(job) and denominator != samples else None


def _is_mean(job: Job) -> bool:
    return job.train.reduce == "mean" and not job.train.is_robust


def _combines_losses(job: Job) -> bool:
    """Return whether losses of parts are averaged: those of shards, or those of the blocks of held-out data."""
    return job.data.shards > 1 or bool(job.data.validation or job.data.test)


def _ask_for_denominator(job: Job, reason: str, otherwise: str) -> None:
    """Raise if a denominator would change the steps. If it would change only the scores, warn."""
    if job.data.shards > 1 and _is_mean(job):
        raise ModelError(
            f"{reason}, so a step of {job.data.shards} shards would differ from the gradient of the whole batch: "
            f"{DENOMINATOR_ADVICE}. {otherwise}"
        )
    warnings.warn(f"{reason}, so the loss may differ from that of all rows at once: {DENOMINATOR_ADVICE}", stacklevel=1)


def check_additive(model: FrameworkModel, data: JobData, theta: Params, shard: int, step: int, rows: int) -> None:
    """In a few steps, check that the losses of shards combine to the loss of a whole batch of `rows` examples.

    Raises:
        ModelError: if they do not, and the loss states no denominator.
    """
    stated, doubt = model.last_denominator()
    # Skip a loss that is already in doubt, because `last_denominator` has warned about it.
    if step not in _CHECKED_STEPS or shard >= _CHECKED_SHARDS or doubt or not _combines_losses(data.job):
        return
    shard_data = data.shard(shard)
    half = min(max(2, rows), shard_data.rows, _CHECKED_ROWS) // 2
    if half == 0:
        return

    def loss_of(chosen: NDArray[np.int64], step: int = step) -> tuple[float, float]:
        return model.loss_without_gradient(theta, shard_data.batch_of(chosen, step)) or (0.0, 0.0)

    chosen = np.random.default_rng([shard, step]).choice(shard_data.rows, 2 * half, replace=False)
    try:
        if _is_additive(loss_of, chosen):
            return
        # Accept a loss that depends on random numbers: a `collate_fn` may mix or pad the examples, so that a position
        # does not keep its random numbers.
        examples = shard_data.batch_of(chosen, step).examples
        if examples is not None and not examples.are_in_memory and loss_of(chosen) != loss_of(chosen, step + 1):
            return
    except Exception:
        # Ignore errors from these synthetic batches, which training itself never sees.
        return
    reason = "the losses of two half batches do not combine to the loss of both"
    if stated is None:
        otherwise = (
            "The cause may also be a loss that is not a mean, or an output that depends on the other rows of its "
            "batch, as with unmasked padding. Then set shards=1, or state len(labels): each shard then has its own "
            "loss, and you get only a note"
        )
        _ask_for_denominator(data.job, reason, otherwise)
    elif data.job.data.shards > 1:
        warnings.warn(
            f"{reason}, even with their denominators, so a step may differ from the gradient of the whole batch: to "
            "avoid this, set shards=1",
            stacklevel=1,
        )


def _is_additive(loss_of: Callable[[NDArray[np.int64]], tuple[float, float]], rows: NDArray[np.int64]) -> bool:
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

    mixed = combined((a, b), (b, a))
    apart = combined((a, a), (b, b))
    return not math.isfinite(mixed) or math.isclose(mixed, apart, rel_tol=_TOLERANCE, abs_tol=1e-6)
