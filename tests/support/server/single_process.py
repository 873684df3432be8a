"""Shared code for tests of whole trainings."""

from __future__ import annotations

import asyncio
from collections import Counter

from paramserver.wire.tensors.layout import Array
from paramserver.worker.compute import GradientComputation, shard_gradient
from paramserver.worker.exchange.gradient import Gradient
from paramserver.worker.runner import Compute
from tests.support.server.in_process import Training

#: Nothing in these tests takes this long unless it hangs.
DEADLINE_S = 30.0


def slower(turns: int) -> Compute:
    """Compute the gradient at the current θ, and return it after the given number of event loop turns."""

    async def compute(
        computation: GradientComputation, theta: dict[str, Array], shard: int, step: int, _out: dict[str, Array]
    ) -> Gradient:
        computed = shard_gradient(computation, theta, shard, step)
        for _ in range(turns):
            await asyncio.sleep(0)
        return computed

    return compute


def refusals(training: Training) -> Counter[str]:
    """Count the refused pushes by reason."""
    return sum((Counter(worker.rejected) for worker in training.controller.engine.workers.values()), Counter())
