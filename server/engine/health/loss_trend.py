"""Decides whether the loss of a program has fallen, by comparing its first updates with its last.

The server cannot score a program's θ, so it has only the losses of batches. It warns if they show that there was no
gain, and stays silent if they are too few or too noisy to tell.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from paramserver.server.engine.events import GradientHeader
from paramserver.server.engine.health.result_warnings import LOSS_NOT_FALLEN
from paramserver.server.engine.stopping import learning_rate_setting
from paramserver.snapshots.engine_state import Growth
from paramserver.wire.job.schema import Job

#: The losses of this many updates are kept from each end of the training.
WINDOW = 100
#: A job with fewer losses is not judged.
MIN_LOSSES = 20

#: The last losses are too noisy if their standard deviation exceeds this share of their mean.
MAX_NOISE = 0.35
#: They are too few if the standard error of their mean exceeds this share of it.
MAX_ERROR = 0.06
#: The first loss is the mean of as few updates as give this relative standard error. More would include later changes.
FIRST_LOSS_ERROR = 0.02

#: A fall by this share counts, even if it could be noise.
CLEAR_FALL = 0.05
#: A smaller fall counts from this share on, if it also exceeds `STANDARD_ERRORS`.
MIN_FALL = 0.03
STANDARD_ERRORS = 2.5

#: When a network's units die, its loss jumps by at least this factor, and then stays at the loss of guessing.
JUMP_FACTOR = 3
#: A loss stays in one place if its standard deviation is below this share of its mean.
STEADY_NOISE = 0.05
#: Guessing can beat a random first θ by this share, so after a jump only a larger fall counts.
MIN_FALL_AFTER_JUMP = 0.2

#: θ has hardly moved if its magnitude has changed by less than this share. A magnitude below 1 counts as 1.
MIN_THETA_CHANGE = 0.02


class NoGain(NamedTuple):
    """The losses of a program that has learnt nothing. `first` and `last` are means over several updates."""

    first: float
    last: float
    #: The loss to which it jumped in between; None if there was no jump.
    peak: float | None
    #: Whether `last` is clearly above `first`.
    has_risen: bool


class LossTrend:
    """The losses at both ends of a program's training, including any extensions.

    Args:
        losses: the loss of each of the first `WINDOW` updates, followed by those of the last `WINDOW`.
        highest: the highest loss of any update; 0 if none was positive.
    """

    def __init__(self, losses: Sequence[float] = (), highest: float = 0.0) -> None:
        self.losses = list(losses)
        self.highest = highest

    def record(self, headers: Sequence[GradientHeader]) -> None:
        """Note the mean loss of the gradients of one update, unless none has a loss."""
        total = weight = 0.0
        for header in headers:
            if header.samples and not math.isnan(header.loss):
                total += header.weight * header.loss
                weight += header.weight
        if not weight or not math.isfinite(total):
            return
        self.losses.append(total / weight)
        self.highest = max(self.highest, total / weight)
        if len(self.losses) > 2 * WINDOW:
            del self.losses[WINDOW]

    def find_no_gain(self) -> NoGain | None:
        """Return the evidence that the loss has not fallen; None if it has, or if the losses do not tell."""
        if len(self.losses) < MIN_LOSSES:
            return None
        half = len(self.losses) // 2
        late = self.losses[-half:]
        last = _mean(late)
        deviation = math.dist(late, [last] * half) / math.sqrt(half - 1)
        noise = deviation / abs(last) if last else math.inf
        if not noise <= min(MAX_NOISE, MAX_ERROR * math.sqrt(half)):
            return None
        needed = math.ceil((noise / FIRST_LOSS_ERROR) ** 2)
        early = self.losses[: min(half, max(1, needed))]
        first = _mean(early)
        has_jumped = noise < STEADY_NOISE and 0 < JUMP_FACTOR * max(first, last) < self.highest
        min_fall = MIN_FALL_AFTER_JUMP if has_jumped else MIN_FALL
        if first - last > max(CLEAR_FALL, min_fall) * abs(first):
            return None
        # A model that learns in a few updates shows its gain only in a shorter mean.
        for count in range(1, len(early) + 1):
            start = _mean(early[:count])
            error = deviation * math.sqrt(1 / count + 1 / half)
            if start - last > max(min_fall * abs(start), STANDARD_ERRORS * error):
                return None
        chance = STANDARD_ERRORS * deviation * math.sqrt(1 / len(early) + 1 / half)
        has_risen = last - first > max(CLEAR_FALL * abs(first), chance)
        return NoGain(first, last, self.highest if has_jumped else None, has_risen)


def _mean(values: Sequence[float]) -> float:
    # Dividing first avoids an overflow.
    return math.fsum(value / len(values) for value in values)


def explain_flat_loss(job: Job, losses: NoGain, growth: Growth, staleness: Counter[int]) -> str:
    """Return the warning about a loss that has not fallen, with the likely causes that the server can see."""
    first, last = f"{losses.first:.4g}", f"{losses.last:.4g}"
    much = " much" if float(last) < float(first) else ""
    jump = "" if losses.peak is None else f", jumped to {losses.peak:.4g}"
    text = (
        f"{LOSS_NOT_FALLEN}{much}: it began at {first}{jump} and ended at {last}. That is expected if θ was already "
        f"trained. Otherwise, {_advice(job, losses, growth, staleness)}"
    )
    if growth.first.gradient and not growth.first.theta:
        text += ". Also, θ began as zeros, from which a network with hidden layers cannot learn"
    return text


def _advice(job: Job, losses: NoGain, growth: Growth, staleness: Counter[int]) -> str:
    if not growth.first.gradient:
        return "check how the gradient is computed: it was 0 whenever the server looked, so it has not moved θ"
    rate = learning_rate_setting(job)
    has_overshot = losses.has_risen or losses.peak is not None
    began, ended = growth.first.theta, growth.last.theta
    if not has_overshot and abs(ended - began) < MIN_THETA_CHANGE * max(1.0, began):
        return f"try raising {rate}: θ has hardly moved, and its largest value went from {began:.4g} to {ended:.4g}"
    mean_staleness = sum(lag * count for lag, count in staleness.items()) / staleness.total()
    if job.optimizer.momentum and mean_staleness > 0:
        return (
            f"lower momentum={job.optimizer.momentum:g}, and then {rate}: the mean staleness was "
            f"{mean_staleness:.2g}, and stale gradients act like additional momentum"
        )
    if has_overshot:
        return f"lower {rate}, or check the gradient's sign"
    return f"check that each step pulls θ and pushes the gradient of that step's loss, or change {rate}"
