"""The default batch and learning rate of a built-in model that takes steps on batches.

They depend on the rows and on other settings, but not on the length, so that a short run is the start of a longer one.
The client cannot know the curvature of the loss. Workers measure it; see `worker.steps.stable_rate`.
"""

from __future__ import annotations

import math

from paramserver.models.data_profile import DataProfile
from paramserver.tabular.recipes import CLICK_MODELS, DENSE_MODELS, LINEAR_MODELS
from paramserver.tabular.solvers import (
    BATCH_SIZE,
    MIN_STEPS_PER_EPOCH,
    earlier_model,
    has_few_rows,
    memorises_ids,
    positive_or_zero,
    rows_per_step,
)
from paramserver.wire.job.keywords import Sections
from paramserver.wire.job.optimizer_section import record_of

#: A reduced batch keeps at least this many rows per shard.
MIN_SHARD_BATCH = 4
#: The log loss is much flatter than the squared error, so linear classifiers multiply their rate by this on few rows.
#: Many rows give enough steps at the usual rate, which leaves less noise in the result.
CLASSIFIER_RATE_FACTOR = 3

_LINEAR_CLASSIFIERS = frozenset({"logistic_regression", "softmax_regression", "sparse_logistic_regression"})
#: The single epoch of a model for click data has about this many steps. Fewer steps learn less; more take longer.
_CLICK_STEPS = 128
#: The usual rates of click models suit this many values in a row, as in Criteo's data.
_CLICK_ROW_VALUES = 39
#: These optimizers learn clicks from summed gradients, so that an example counts the same in a batch of any size.
_SUMMING_OPTIMIZERS = ("ftrl", "adagrad")
#: The largest default batch with summed gradients.
_MAX_SUMMED_BATCH = 16_384
#: The default batch with summed gradients if the size of the data is unknown.
_SUMMED_BATCH = 1024
#: A typical size of a row in a file, for data whose rows were not counted.
_ROW_BYTES = 100


def choose_batch(sections: Sections, use: str, profile: DataProfile, is_replaced: bool) -> None:
    """Choose a batch size if the usual one is unsuitable. Call this once the shards are chosen.

    `is_replaced` says whether a setting has replaced the model's default method.
    """
    data = sections["data"]
    if memorises_ids(sections, use):
        batch = _choose_click_batch(sections, profile)
    elif (use in DENSE_MODELS or is_replaced) and _needs_small_batch(sections, profile.rows):
        if sections.get("stop", {}).get("tolerance"):
            # The noise of small batches would hide that the loss has converged.
            return
        batch = math.ceil(profile.rows / MIN_STEPS_PER_EPOCH)
    else:
        return
    shards = max(1, positive_or_zero(data["shards"]))
    batch = max(batch, min(MIN_SHARD_BATCH * shards, BATCH_SIZE), shards)
    data.setdefault("batch_size", math.ceil(batch / shards) if data["batch_of"] == "shard" else batch)


def adapt_rate(sections: Sections, use: str, profile: DataProfile) -> None:
    """Adapt the optimizer's usual learning rate to the data and the other settings."""
    rows = profile.rows
    optimizer = sections["optimizer"]
    train = sections.get("train", {})
    name = optimizer["name"]
    if record_of(name).rates is None or sections.get("privacy") is not None or "online" in sections:
        return
    rate = optimizer["learning_rate"]
    # Adagrad's rate for linear models is high already.
    is_high = name == "adagrad" and use in LINEAR_MODELS
    # The steps of `sgd` shrink with the gradient, so they leave little noise on any number of rows.
    is_dense_sgd = name == "sgd" and use in LINEAR_MODELS
    if use in _LINEAR_CLASSIFIERS and (has_few_rows(rows) or is_dense_sgd) and not is_high:
        rate *= CLASSIFIER_RATE_FACTOR
    if memorises_ids(sections, use):
        rate *= _narrow_rows_factor(use, name, profile.row_values)
    if name == "sgd":
        rate /= _sgd_amplification(sections, use, rows)
    optimizer["learning_rate"] = float(f"{rate:.3g}")
    is_unscaled = use in DENSE_MODELS and not sections["data"].get("standardize")
    # Near a minimum, Adagrad's sums stay small, so it takes plain steps at its high rate. The log loss is flat there.
    has_plain_steps = name == "sgd" or (is_high and use == "linear_regression" and earlier_model(sections))
    if has_plain_steps or positive_or_zero(train.get("local_steps")) > 1 or is_unscaled:
        optimizer.setdefault("limit_rate", True)


def _needs_small_batch(sections: Sections, rows: int) -> bool:
    """Return whether an epoch with the usual batch would learn too little."""
    # Private steps need large batches, and a warm start should not forget the earlier model for a few rows.
    return has_few_rows(rows) and sections.get("privacy") is None and not earlier_model(sections)


def _choose_click_batch(sections: Sections, profile: DataProfile) -> int:
    """Choose whether the gradients of a click model's single epoch are summed, and return the rows of a step."""
    optimizer = sections["optimizer"]
    train = sections.setdefault("train", {})
    # FTRL's rate always refers to a sum. A rate that the user gives to Adagrad refers to a mean, as in PyTorch.
    suits_sum = optimizer["name"] == "ftrl" or "learning_rate" not in optimizer
    is_summing = optimizer["name"] in _SUMMING_OPTIMIZERS
    if is_summing and suits_sum:
        train.setdefault("reduce", "sum")
    is_summed = is_summing and train.get("reduce") == "sum"
    if not (rows := profile.rows or profile.nbytes // _ROW_BYTES):
        return _SUMMED_BATCH if is_summed else BATCH_SIZE
    # Many small steps on a few rows would make a warm start forget the earlier model.
    smallest = BATCH_SIZE if earlier_model(sections) else 1
    return min(max(smallest, rows // _CLICK_STEPS), _MAX_SUMMED_BATCH if is_summed else BATCH_SIZE)


def _narrow_rows_factor(use: str, optimizer: str, row_values: int) -> float:
    """Return the factor for a click model's rate. If n weights add up to a score, each must reach about 1 / √n."""
    if not 0 < row_values < _CLICK_ROW_VALUES:
        return 1.0
    factor = math.sqrt(_CLICK_ROW_VALUES / row_values)
    # Adam takes full steps even on tiny gradients. The model multiplies pairs of embeddings, which squares the effect.
    return math.sqrt(factor) if use == "factorization_machine" and optimizer in ("adam", "adamw") else factor


def _sgd_amplification(sections: Sections, use: str, rows: int) -> float:
    """Return the factor by which other settings would make the steps of `sgd` too long."""
    data = sections["data"]
    train = sections.get("train", {})
    factor = 1.0
    if train.get("reduce") == "sum":
        step_rows = rows_per_step(data, rows) * positive_or_zero(train.get("local_steps", 1))
        factor = max(1, step_rows)
    if use in CLICK_MODELS and has_few_rows(rows):
        # Such a model has many epochs and no prior, so longer steps would memorise rare ids.
        momentum = sections["optimizer"]["momentum"]
        if isinstance(momentum, float) and 0 < momentum < 1:
            factor /= 1 - momentum
    return factor
