"""Compares set-ups by the time that they need to reach a loss, and says why the others take longer.

This module imports no processes and no clock.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from paramserver.lab.planner.recipes import Changes
from paramserver.training.in_process.speed import Speed
from paramserver.wire.tensors.layout import Array

#: Share of the time that a set-up must save to be chosen, if it has more workers and if it has other settings.
LEAST_SAVED, LEAST_SAVED_BY_CHANGES = 0.1, 0.3


@dataclass(frozen=True, slots=True)
class SetUp:
    """A way to train a job, and how long it takes to reach the loss."""

    #: Number of workers; 0: the job trains in one process, without messages.
    workers: int
    #: The keys of the job file that differ, other than the number of shards.
    changes: Changes
    #: Steps needed to reach the loss; infinity if the training diverges.
    steps: float
    step_s: float
    #: Seconds spent before the first step and after the last one.
    start_s: float
    #: Part of `step_s` in which the gradients are computed.
    gradients_s: float
    #: The changes that give each computing process a shard, if the job has fewer.
    shards: Changes = field(default_factory=dict)
    #: Whether workers share cores.
    is_crowded: bool = False
    #: Number of computing processes of each worker.
    processes: int = 1
    #: 1, or one on the machine of each worker.
    servers: int = 1

    @property
    def seconds(self) -> float:
        """Seconds from the start until the loss is reached."""
        return self.start_s + self.steps * self.step_s

    @property
    def exchange(self) -> float:
        """Share of a step in which parameters and gradients are exchanged."""
        return max(0.0, 1 - self.gradients_s / self.step_s) if self.step_s else 0.0

    @property
    def title(self) -> str:
        """The set-up in a few words."""
        who = "one process" if not self.workers else f"{self.workers} worker{'s' * (self.workers > 1)}"
        who += f" × {self.processes} processes" * (self.processes > 1) + f", {self.servers} servers" * (
            self.servers > 1
        )
        mode, batch = self.changes.get("train.mode"), self.changes.get("data.batch_size")
        return ", ".join([who, *([mode] if mode else []), *([f"batch {batch}"] if batch else [])])


def set_up(speed: Speed, workers: int, steps: float, changes: Changes, shards: Changes) -> SetUp:
    """Return a set-up with the forecast of its time. `SetUp` explains the arguments."""
    return SetUp(
        workers,
        changes,
        steps,
        speed.step_s(workers),
        speed.starts_s(workers),
        speed.gradients_s(workers),
        shards,
        is_crowded=speed.network is None and workers > speed.cores,
        processes=speed.processes,
        servers=speed.servers(workers),
    )


def choose(set_ups: Sequence[SetUp]) -> SetUp:
    """Return the set-up to use. One with other settings is chosen only if it saves a lot of time."""
    plain = _simplest([each for each in set_ups if not each.changes])
    changed = [each for each in set_ups if each.changes]
    other = _simplest(changed) if changed else plain
    return other if other.seconds < plain.seconds * (1 - LEAST_SAVED_BY_CHANGES) else plain


def _simplest(set_ups: Sequence[SetUp]) -> SetUp:
    """Return the set-up with the fewest workers, servers and processes that is about as fast as the fastest."""
    best_s = min(each.seconds for each in set_ups)
    fast = [each for each in set_ups if each.seconds * (1 - LEAST_SAVED) <= best_s]
    return min(fast, key=lambda each: (each.workers, each.servers, each.processes))


def why_not(other: SetUp, best: SetUp) -> str:
    """Return the main reason why a set-up takes longer than the best one."""
    if math.isinf(other.steps):
        return "diverges"
    if other.seconds <= best.seconds:
        is_close = other.seconds > best.seconds * (1 - LEAST_SAVED)
        return "hardly faster" if is_close else "saves too little to change settings"
    if other.is_crowded:
        return "more workers than cores"
    exchange_s = [each.steps * (each.step_s - each.gradients_s) for each in (other, best)]
    gradients_s = [best.steps * each.gradients_s for each in (other, best)]
    costs = {
        f"starting takes {other.start_s:.1f} s": other.start_s - best.start_s,
        f"needs {other.steps / best.steps:.1f} times as many steps": (other.steps - best.steps) * other.step_s,
        "computes longer": gradients_s[0] - gradients_s[1],
    }
    if other.workers:
        costs[f"messages take {100 * other.exchange:.0f} % of a step"] = exchange_s[0] - exchange_s[1]
    return max(costs, key=lambda reason: costs[reason])


def shown(set_ups: Sequence[SetUp], best: SetUp, count: int = 3) -> list[SetUp]:
    """Return the `count` best set-ups, the chosen one first, and the one with the fewest workers."""
    others = sorted((each for each in set_ups if each is not best), key=lambda each: each.seconds)
    first = [best, *others[: count - 1]]
    alone = next(each for each in set_ups if not each.changes and each.workers == min(each.workers for each in set_ups))
    return first if alone in first else [*first, alone]


class Target(NamedTuple):
    """A target for the mean loss over `steps` consecutive steps."""

    loss: float
    steps: int = 1

    def reached(self, losses: Sequence[float]) -> int | None:
        """Return the number of steps after which the target is reached; None if it never is."""
        places = np.flatnonzero(_means(losses, self.steps) <= self.loss)
        return int(places[0]) + self.steps if len(places) else None


def target_of(losses: Sequence[float]) -> Target:
    """Return the loss after four fifths of the steps as a target, averaged over a tenth of the steps.

    Another run that learns as much in the same number of steps then reaches the target too, despite noise.
    """
    steps = max(1, len(losses) // 10)
    return Target(float(_means(losses[: max(1, len(losses) * 4 // 5)], steps)[-1]), steps)


def relative_steps(target: Target, known: Sequence[float], losses: Sequence[float]) -> float:
    """Return the ratio of the steps that `losses` and `known` need to reach the target. `known` has reached it.

    If `losses` never reaches the target, its final mean loss is used as the target instead.
    """
    if (steps := target.reached(losses)) is None:
        if len(losses) < target.steps:
            return math.inf
        steps, target = len(losses), target._replace(loss=float(_means(losses, target.steps)[-1]))
    return steps / (target.reached(known) or len(known))


def _means(losses: Sequence[float], steps: int) -> Array:
    """Return the moving average of the losses, over windows of `steps` steps."""
    if len(losses) < steps:
        return np.empty(0)
    sums = np.concatenate([[0.0], np.cumsum(losses)])
    means: Array = (sums[steps:] - sums[:-steps]) / steps
    return means
