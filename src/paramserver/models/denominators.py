"""Denominators that a loss states itself."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np

from paramserver.wire.errors import ModelError

#: Advice on how to return a denominator, which is appended to messages.
DENOMINATOR_ADVICE = (
    'let the loss return {"loss": mean, "denominator": count}, where count is what the mean divides by: mask.sum(), '
    "(labels != -100).sum() or weight[labels].sum()"
)


def split_loss(result: Any) -> tuple[Any, Any]:
    """Return the loss and its denominator from the result of a loss function; None if it states no denominator.

    A pair is not accepted, because its second element is often a score, which would silently weight the shards.
    """
    if isinstance(result, Mapping) and "loss" in result and "denominator" in result:
        return result["loss"], result["denominator"]
    return result, None


def checked_denominator(stated: Any) -> float:
    """Return a stated denominator as a float.

    Raises:
        ModelError: unless it is a single finite number of 0 or more.
    """
    if shape := tuple(np.shape(stated)):
        raise ModelError(
            f"the denominator of the loss has shape {shape}; a single number such as mask.sum() is expected"
        )
    value = float(stated.item() if hasattr(stated, "item") else stated)
    if not 0 <= value < math.inf:
        raise ModelError(f"the denominator of the loss is {value}; a finite number of 0 or more is expected")
    return value
