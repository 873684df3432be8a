"""Set-ups, the time that each needs to reach a loss, and the choice among them.

This module imports no processes and no clock.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from paramserver.lab.planner.recipes import Changes
from paramserver.lab.trials.trial import Curve, Target

#: Share of the time that a set-up with more workers must save to be chosen.
MIN_TIME_SAVING = 0.1
#: Share of the time that a set-up with other settings must save to be chosen.
MIN_RECIPE_TIME_SAVING = 0.3
#: Share of the steps whose time does not count: the first ones compile code and touch memory for the first time.
WARM_UP_FRACTION = 0.2


class SetUp(NamedTuple):
    """A way to train a job, and how long it takes to reach the loss."""

    title: str
    #: Number of workers; 0: the job trains in one process, without messages.
    workers: int
    #: The name of the recipe that changes how the job learns; empty if there is none.
    recipe: str
    #: The keys of the job file that differ.
    changes: Changes
    #: Steps needed to reach the loss. This and the times are infinite if the training diverges.
    steps: float = math.inf
    step_s: float = math.inf
    #: Seconds spent before the first step and after the last one.
    start_s: float = math.inf

    @property
    def seconds(self) -> float:
        """Seconds from the start until the loss is reached."""
        return self.start_s + self.steps * self.step_s


def choose(set_ups: Sequence[SetUp]) -> SetUp:
    """Return the set-up to use. One with other settings is chosen only if it saves a lot of time."""
    baseline = _simplest([each for each in set_ups if not each.recipe])
    best = _simplest(set_ups)
    return best if best.seconds < baseline.seconds * (1 - MIN_RECIPE_TIME_SAVING) else baseline


def _simplest(set_ups: Sequence[SetUp]) -> SetUp:
    """Return the set-up with the fewest workers that is about as fast as the fastest."""
    best_s = min(each.seconds for each in set_ups)
    fast = [each for each in set_ups if each.seconds * (1 - MIN_TIME_SAVING) <= best_s]
    return min(fast, key=lambda each: (each.workers, each.seconds))


def note(other: SetUp, best: SetUp) -> str:
    """Return "chosen", or why a set-up was not chosen; empty if it is simply slower."""
    if other is best:
        return "chosen"
    if math.isinf(other.steps):
        return "diverges"
    if other.seconds >= best.seconds:
        return ""
    is_close = other.seconds > best.seconds * (1 - MIN_TIME_SAVING)
    return "hardly faster" if is_close else "saves too little to change settings"


def step_seconds(curve: Curve) -> float:
    """Return the seconds per step, excluding the warm-up steps. The curve has a point for each step."""
    times = [0.0, *(seconds for seconds, _ in curve)]
    first = min(math.ceil(len(curve) * WARM_UP_FRACTION), len(curve) - 1)
    return (times[-1] - times[first]) / (len(curve) - first)


def scored_curve(curve: Curve, final_loss: float, points: int) -> Curve:
    """Return a curve shifted so that the mean of its last `points` losses is the loss of the result.

    The losses of the steps show how fast a run learns, but outside `sync` they can be far too low.
    """
    shift = final_loss - Target.at_end(curve, points).score
    return [(seconds, loss + shift) for seconds, loss in curve]


def target_of(curve: Curve) -> Target:
    """Return the loss after four fifths of the steps as a target, averaged over a tenth of the steps.

    Another run that learns as much in the same number of steps then reaches the target too, despite noise.
    """
    return Target.at_end(curve[: max(1, len(curve) * 4 // 5)], max(1, len(curve) // 10))


def relative_steps(target: Target, known: Curve, curve: Curve) -> float:
    """Return the ratio of the steps that `curve` and `known` need to reach the target. `known` has reached it.

    If `curve` ends above the target, its final mean loss is used as the target instead.
    """
    end = Target.at_end(curve, target.points)
    steps = target.reached(curve)
    if steps is None or end.score > target.score:
        steps = len(curve)
        target = end
    return steps / (target.reached(known) or len(known))
