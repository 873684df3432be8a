"""The points of the loss curve, ready to draw."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple

from paramserver.v1 import paramserver_pb2 as pb

#: The axis is logarithmic if the highest loss is this many times the lowest.
LOG_RATIO = 300

#: Larger losses are omitted, because the axis calculations would overflow.
_MAX_PLOTTED_LOSS = 1e300


class Curve(NamedTuple):
    """The columns `step` and `loss` of training and validation."""

    training: dict[str, list[float]]
    validation: dict[str, list[float]]
    is_logarithmic: bool


def curve(timeline: pb.TimelineResponse) -> Curve:
    """Return the finite losses of a timeline, and the kind of axis that suits them."""
    training = _columns(zip(timeline.steps, timeline.losses, strict=True))
    validation = _columns((each.step, each.loss) for each in timeline.validations)
    losses = [*training["loss"], *validation["loss"]]
    return Curve(training, validation, bool(losses) and 0 < LOG_RATIO * min(losses) < max(losses))


def _columns(points: Iterable[tuple[int, float]]) -> dict[str, list[float]]:
    finite = [(step, loss) for step, loss in points if math.isfinite(loss) and abs(loss) < _MAX_PLOTTED_LOSS]
    return {"step": [step for step, _ in finite], "loss": [loss for _, loss in finite]}
