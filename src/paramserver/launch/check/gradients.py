"""Judges whether the parts of a batch give the gradient of the whole batch."""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from paramserver.launch.check.trial import Conditions
from paramserver.wire.tensors.layout import Array

#: Gradients that are closer than this, relative to their length, differ only by rounding.
_TOLERANCE = 1e-3
#: The same for a model that computes or sends 16-bit numbers.
_LOW_PRECISION_TOLERANCE = 0.03


class Verdict(NamedTuple):
    """The result of the comparison. If it is neither right nor wrong, the text says why."""

    text: str
    is_wrong: bool = False


def cannot_compare(reason: str) -> Verdict:
    """Return a verdict that is neither right nor wrong."""
    return Verdict(f"cannot compare: {reason}")


def judge(of_parts: Array, of_whole: Array, parts: Conditions, whole: Conditions) -> Verdict:
    """Compare two flat gradients of the same batches."""
    if parts.parts < 2:
        return cannot_compare("the batches are too small for two parts")
    length = float(np.linalg.norm(of_whole.astype(np.float64)))
    length_of_parts = float(np.linalg.norm(of_parts.astype(np.float64)))
    if not math.isfinite(length + length_of_parts):
        return cannot_compare("a gradient is not finite")
    if not length or of_parts.shape != of_whole.shape:
        return cannot_compare("the first steps compute no gradient")
    distance = float(np.linalg.norm((of_parts - of_whole).astype(np.float64))) / length
    if distance < _TOLERANCE:
        return Verdict("right: the parts give the same gradient, apart from rounding")
    if obstacle := parts.obstacle or whole.obstacle:
        return cannot_compare(obstacle)
    if parts.is_low_precision and distance < _LOW_PRECISION_TOLERANCE:
        return cannot_compare(f"the gradients differ by {distance:.1%}, which 16-bit numbers may explain")
    return Verdict(
        f"wrong: the gradient of the parts differs by {distance:.1%}, and its norm is {length_of_parts / length:.2f} "
        "times as large.\n   If the loss is not a mean over the rows, pass weight= or reduction= to step.backward.\n"
        "   If it compares rows with each other, it sees one part at a time: use shards=1 for the plain result.",
        is_wrong=True,
    )
