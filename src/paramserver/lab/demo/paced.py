"""A linear regression in slow motion, so that people can watch it."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass

from paramserver.models.batches import Batch
from paramserver.models.model import Params
from paramserver.system.cores import LOCAL_RANK_VARIABLE
from paramserver.tabular.models.linear import LinearRegression

#: Name of the model in a job.
USE = f"{__name__}:PacedRegression"


@dataclass(frozen=True)
class PacedRegression(LinearRegression):
    """A linear regression whose steps take a while, and longer still on worker number `slow_worker`."""

    seconds: float = 0.0
    slow_worker: int = -1
    slow_seconds: float = 0.0

    def loss_and_grad(self, params: Params, batch: Batch) -> tuple[float, Params]:
        """Return the loss and its gradient after a pause."""
        is_slow = os.environ.get(LOCAL_RANK_VARIABLE) == str(self.slow_worker)
        time.sleep(self.slow_seconds if is_slow else self.seconds)
        return super().loss_and_grad(params, batch)
