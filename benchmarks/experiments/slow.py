"""A model that computes as slowly as asked, to simulate slower hardware."""

from __future__ import annotations

import os
import time

import numpy as np

from paramserver.models.batches import Batch
from paramserver.models.model import Params
from paramserver.tabular.models.mlp import Mlp

#: Environment variable with a factor for the duration of all steps of a worker process.
SLOWNESS = "SLOWNESS"


class SlowMlp:
    """A perceptron with 32 hidden units whose gradient takes at least `seconds`."""

    def __init__(self, seconds: float) -> None:
        self._model = Mlp(hidden=(32,))
        self._seconds = seconds * float(os.environ.get(SLOWNESS, "1"))

    def init(self, rng: np.random.Generator, batch: Batch) -> Params:
        """Return the first parameters."""
        return self._model.init(rng, batch)

    def loss_and_grad(self, params: Params, batch: Batch) -> tuple[float, Params]:
        """Return loss and gradient after the set time."""
        end = time.perf_counter() + self._seconds
        found = self._model.loss_and_grad(params, batch)
        time.sleep(max(0.0, end - time.perf_counter()))
        return found
