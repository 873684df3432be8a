"""A model that sleeps instead of computing, so that a few cores can emulate many machines."""

from __future__ import annotations

import time
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch

Params = dict[str, NDArray[Any]]


class Sleeper:
    """One tensor of `size` elements, whose gradient takes `seconds` and depends on the batch."""

    def __init__(self, size: int, seconds: float) -> None:
        self._seconds = seconds
        self._direction = np.random.default_rng(1).standard_normal(size, np.float32)

    def init(self, rng: np.random.Generator, _batch: Batch) -> Params:
        """Return random parameters."""
        return {"theta": rng.random(self._direction.size, np.float32)}

    def loss_and_grad(self, _params: Params, batch: Batch, out: Params) -> tuple[float, Params]:
        """Return the gradient in `out`."""
        due = time.monotonic() + self._seconds
        np.multiply(self._direction, np.float32(1 + batch.x[0, 0]), out=out["theta"])
        time.sleep(max(0.0, due - time.monotonic()))
        return 1.0, out


def rows() -> tuple[NDArray[Any], NDArray[Any]]:
    """Return 256 random rows."""
    return np.random.default_rng(2).random((256, 1)), np.zeros(256)
