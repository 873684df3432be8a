"""A model with a constant gradient, so that a round measures only the server and the messages."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch

#: Each element of the gradient. Sums of it are exact in float32.
VALUE = 2.0**-10

Params = dict[str, NDArray[Any]]


class Constant:
    """One tensor of `size` elements."""

    def __init__(self, size: int) -> None:
        self._size = size

    def init(self, rng: np.random.Generator, batch: Batch) -> Params:
        """Return random parameters, because zeros would compress."""
        return {"theta": rng.random(self._size, dtype=np.float32).astype(batch.y.dtype, copy=False)}

    def loss_and_grad(self, _params: Params, _batch: Batch, out: Params) -> tuple[float, Params]:
        """Return the gradient in `out`, which is written only once."""
        gradient = out["theta"]
        if gradient[-1] != VALUE:
            gradient[:] = VALUE
        return 1.0, out


class OwnGradient:
    """Like `Constant`, but returns the gradient in its own array, as most models and all programs do."""

    def __init__(self, size: int) -> None:
        self.init = Constant(size).init
        self._gradient = {"theta": np.full(size, VALUE, np.float32)}

    def loss_and_grad(self, _params: Params, _batch: Batch) -> tuple[float, Params]:
        """Return the same array in every step."""
        return 1.0, self._gradient


def rows() -> tuple[NDArray[Any], NDArray[Any]]:
    """Return 64 rows of zeros, enough for a shard for each of 64 workers."""
    return np.zeros((64, 1)), np.zeros(64)
