"""Learning-rate schedules as pure functions of the update's number."""

from __future__ import annotations

import math
from bisect import bisect
from collections.abc import Sequence

from paramserver.wire.job.optimizer_section import OptimizerSection


def learning_rate(section: OptimizerSection, number: int, total_steps: int) -> float:
    """Return the learning rate of update `number`, which counts from 1.

    Warm-up rises linearly, `learning_rate·number/warmup_steps`, and reaches the full rate at update
    `warmup_steps`. The schedule starts there, or at update 1: `step` multiplies the rate by
    `decay_rate` after every `decay_steps` updates; `cosine` falls along half a cosine, and would reach
    `final_learning_rate` right after update `total_steps`, as in PyTorch. `piecewise` has no warm-up, and its
    points count steps from 0, like PyTorch's `LambdaLR`.

    Source: Loshchilov & Hutter, "SGDR", 2017, equation 5 without restarts; Goyal et al., "Accurate, Large
    Minibatch SGD", 2017, section 2.2 for the warm-up.
    """
    peak = section.learning_rate
    if section.schedule == "piecewise":
        return peak * _interpolate(section.points, number - 1)
    if number < section.warmup_steps:
        return peak * number / section.warmup_steps
    start = max(section.warmup_steps, 1)
    elapsed = number - start
    length = total_steps - start + 1
    if elapsed == 0 or section.schedule == "constant":
        return peak
    if section.schedule == "step":
        return peak * section.decay_rate ** (elapsed // section.decay_steps)
    if elapsed >= length:
        return section.final_learning_rate
    fall = (1.0 + math.cos(math.pi * elapsed / length)) / 2.0
    return section.final_learning_rate + (peak - section.final_learning_rate) * fall


def _interpolate(points: Sequence[tuple[int, float]], step: int) -> float:
    """Return the factor of a step as `numpy.interp` does, but without converting all points in every call."""
    following = bisect(points, (step, math.inf))
    if following == 0:
        return points[0][1]
    if following == len(points):
        return points[-1][1]
    (start, first), (stop, last) = points[following - 1], points[following]
    return (last - first) / (stop - start) * (step - start) + first
