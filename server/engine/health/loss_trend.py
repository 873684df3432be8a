"""Decides whether the loss of a program has fallen, by comparing its first updates with its last.

The server cannot score a program's θ, so it has only the losses of batches. It warns if they show that there was no
gain, and stays silent if they do not tell.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from paramserver.server.engine.events import GradientHeader
from paramserver.server.engine.health.result_warnings import LOSS_NOT_FALLEN
from paramserver.server.engine.stopping import learning_rate_setting
from paramserver.server.engine.view import EngineView
from paramserver.snapshots.engine_state import Growth
from paramserver.wire.job.schema import Job

#: The losses of this many updates are kept from each end of the training.
WINDOW = 100
#: A job with fewer losses or steps is not judged.
MIN_LOSSES = 20
#: A larger loss is left out, because sums of such losses could overflow.
MAX_LOSS = 1e150

#: The last losses are too noisy if their standard deviation exceeds this share of their mean.
MAX_NOISE = 0.35
#: They are too few if the standard error of their mean exceeds this share of it.
MAX_ERROR = 0.06
#: The first loss is the mean of as few updates as give this relative standard error. More would include later changes.
FIRST_LOSS_ERROR = 0.02

#: The loss must change by this share.
MIN_FALL = 0.03
#: Noise rarely changes a mean by more than this many standard errors.
STANDARD_ERRORS = 2.5
#: Outside `sync`, a fall of a single rank's loss by this share counts too.
RANK_FALL = 0.5

#: When a network's units die, its loss jumps by at least this factor, and then stays at the loss of guessing.
JUMP_FACTOR = 3
#: A loss stays in one place if its standard deviation is below this share of its mean.
STEADY_NOISE = 0.05
#: Guessing can beat a random first θ by this share, so after a jump only a larger fall counts.
MIN_FALL_AFTER_JUMP = 0.2

#: θ has hardly moved if its values have changed by less than this.
MIN_DISTANCE = 0.02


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
        """Note the mean loss of the gradients of one update. The first loss must be that of the first θ."""
        total = weight = 0.0
        for header in headers:
            # This also leaves out NaN, which stands for no loss.
            if header.samples and abs(header.loss) < MAX_LOSS and (self.losses or header.version == 0):
                total += header.weight * header.loss
                weight += header.weight
        if not weight:
            return
        self.losses.append(total / weight)
        self.highest = max(self.highest, total / weight)
        if len(self.losses) > 2 * WINDOW:
            del self.losses[WINDOW]

    def explain_no_gain(self, engine: EngineView, growth: Growth) -> str:
        """Return a warning if the loss has not fallen; empty if it has, or if the losses do not tell."""
        has_moved = _has_theta_moved(engine.job, growth, engine.step)
        losses = self._compare(has_moved)
        if losses is None or engine.step < MIN_LOSSES:
            return ""
        # The last updates may all come from a slow rank whose data has a higher loss.
        limit = losses.first - RANK_FALL * abs(losses.first)
        has_one_fallen = any(shard.samples and shard.loss < limit for shard in engine.leases.shards)
        if has_one_fallen and has_moved and not engine.policy.has_rounds:
            return ""
        return _describe(losses) + _advice(engine.job, losses, growth, has_moved)

    def _compare(self, has_theta_moved: bool) -> NoGain | None:
        """Return the first and the last loss, unless they show a gain or could hide one."""
        half = len(self.losses) // 2
        late = self.losses[-half:]
        if len(self.losses) < MIN_LOSSES or not (last := fmean(late)):
            return None
        deviation = math.dist(late, [last] * half) / math.sqrt(half - 1)
        noise = min(1.0, deviation / abs(last))
        early = self.losses[: min(half, 1 + int((noise / FIRST_LOSS_ERROR) ** 2))]
        first = fmean(early)

        def chance(count: int) -> float:
            """How far noise can put the mean of `count` losses from `last`."""
            return STANDARD_ERRORS * deviation * math.sqrt(1 / count + 1 / half)

        has_jumped = noise < STEADY_NOISE and 0 < JUMP_FACTOR * max(first, last) < self.highest
        min_fall = MIN_FALL_AFTER_JUMP if has_jumped else MIN_FALL
        if has_theta_moved:
            is_noisy = noise > min(MAX_NOISE, MAX_ERROR * math.sqrt(half))
            # A negative loss has an unknown offset, so a fall by a small share may be all that is possible.
            if is_noisy or last < 0 or first - last > min_fall * first:
                return None
        # A model that learns in a few updates shows its gain only in a shorter mean.
        for count in range(1, len(early) + 1):
            start = fmean(early[:count])
            if start - last > max(min_fall * abs(start), chance(count)):
                return None
        has_risen = last - first > max(MIN_FALL * abs(first), chance(len(early)))
        return NoGain(first, last, self.highest if has_jumped else None, has_risen)


def _has_theta_moved(job: Job, growth: Growth, steps: int) -> bool:
    """Return whether the magnitude of θ has changed, or the updates were large enough to change its other values."""
    if not growth.first.gradient:
        return False
    optimizer = job.optimizer
    rate = max([optimizer.learning_rate, *(group.learning_rate or 0.0 for group in optimizer.groups)])
    # The other optimizers take steps of about the learning rate, whatever the size of the gradient.
    step = rate * growth.peak if optimizer.name == "sgd" else rate
    return max(steps * step, abs(growth.last.theta - growth.first.theta)) >= MIN_DISTANCE


def _describe(losses: NoGain) -> str:
    first, last = f"{losses.first:.4g}", f"{losses.last:.4g}"
    clearly = " clearly" if float(last) < float(first) else ""
    jump = "" if losses.peak is None else f", jumped to {losses.peak:.4g}"
    return (
        f"{LOSS_NOT_FALLEN}{clearly}: it began at {first}{jump} and ended at {last}. That is expected if θ was already "
        "trained. Otherwise, "
    )


def _advice(job: Job, losses: NoGain, growth: Growth, has_theta_moved: bool) -> str:
    """Return what to try, given the likely causes that the server can see."""
    assert job.program is not None
    rate = learning_rate_setting(job)
    matrices = len(job.program.tables) + sum(len(shape) > 1 for shape in job.program.tensors.values())
    if matrices > 1 and not growth.first.theta:
        return "start from random values: θ began as zeros, and a network with hidden layers cannot learn from there"
    if not growth.first.gradient:
        return "check how the gradient is computed: it was 0 in every update that was checked, so θ has not moved"
    has_overshot = losses.has_risen or losses.peak is not None
    if not has_theta_moved and not has_overshot:
        return f"raise {rate}, because θ has hardly moved"
    if has_overshot:
        return f"lower {rate}, or check the gradient's sign"
    return f"check that each step pulls θ and pushes the gradient of that step's loss, or change {rate}"
