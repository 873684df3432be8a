"""The record of a trial, and the target that ends it.

This module imports no processes and no clock.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

import numpy as np

#: Scores, as pairs of the seconds since training began and the score.
Curve: TypeAlias = Sequence[tuple[float, float]]


class Trial(NamedTuple):
    """One training run with one method, in virtual or in real time.

    Attributes:
        method: the name of the method.
        seed: the seed of the training.
        learning_rate: the learning rate.
        seconds: time until the target was reached; infinity if it was not, or if the training failed. Without a target:
            the duration.
        updates, epochs, gradients, pushed_bytes: the totals when the trial ended; see `Moment`.
        score: the last score; the worst possible (±infinity) if the training failed. For a real-time trial, it is
            the loss of the result.
        best: the best score.
        reason: why the trial ended.
        curve: all scores, as pairs of the time and the score. These are validation scores in virtual time, and the
            training loss of each step in real time.
        start_s: real time only: seconds spent outside the steps, to start processes, read the data and shut down.
        total_steps: real time only: the steps that the whole training will probably take.
        running: real time only: the share of the time in which this process had a core.
        counts: virtual time only: the updates and the pushed bytes at each score of the curve.
        optimizer: virtual time only: the name of the optimizer.
    """

    method: str
    seed: int
    learning_rate: float
    seconds: float
    updates: int
    epochs: float
    gradients: int
    pushed_bytes: int
    score: float
    best: float
    reason: str
    curve: Curve
    start_s: float = 0.0
    total_steps: int = 0
    running: float = 1.0
    counts: Sequence[tuple[int, int]] = ()
    optimizer: str = ""


class Target(NamedTuple):
    """A target for the mean of `points` consecutive scores."""

    score: float
    points: int = 1

    def reached(self, curve: Curve, sign: int = 1) -> int | None:
        """Return the number of scores after which the target is reached; None if it never is.

        `sign` is -1 if higher scores are better.
        """
        sums = np.cumsum([0.0, *(score for _, score in curve)])
        means = (sums[self.points :] - sums[: -self.points]) / self.points
        indices = np.flatnonzero(sign * means <= sign * self.score)
        return int(indices[0]) + self.points if len(indices) else None

    @classmethod
    def at_end(cls, curve: Curve, points: int) -> Target:
        """Return the mean of the last scores of a curve as a target."""
        points = min(points, len(curve))
        # The same arithmetic as in `reached`, so that the curve reaches this target despite rounding.
        sums = np.cumsum([0.0, *(score for _, score in curve)])
        return cls(float(sums[-1] - sums[-1 - points]) / points, points)
