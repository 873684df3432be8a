"""Trains a matrix factorization example by example, with a compiled loop.

Every parameter has its own learning rate, rate / √(1 + sum of its squared gradients), as in AdaGrad. The sums are
stored in the last two columns of each row, which are the table's `memory`. The factors of a row share one sum, which
accumulates their mean squared gradient.

Sources: Duchi, Hazan & Singer, "Adaptive Subgradient Methods for Online Learning and Stochastic Optimization", 2011;
sums that start at 1, from Juan et al., "Field-aware Factorization Machines for CTR Prediction", 2016, section 3.1; one
sum for a row of factors, from Chin et al., "A Learning-rate Schedule for Stochastic Gradient Methods to Matrix
Factorization", 2015.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.wire.tensors import kernels


def learn_pairs(rows: NDArray[Any], places: NDArray[np.int32], batch: Batch, rate: float, l2: float) -> float:
    """Train a matrix factorization, and return the mean loss.

    Args:
        rows: bias, factors, and their two AdaGrad sums, shape (rows, rank + 3), which are changed in place.
        places: the two rows of each example, shape (n, 2).
        batch: the examples, whose labels have a mean of 0.
        rate: the learning rate.
        l2: strength of the L2 penalty on the rows that an example uses.
    """
    weights = np.empty(0, rows.dtype) if batch.weights is None else batch.weights
    return float(_compiled_loop(rows.dtype)(rows, places, batch.y, weights, rate, l2))


@lru_cache
def _compiled_loop(dtype: np.dtype[Any]) -> Callable[..., Any]:
    import numba  # an extra, and slow to import

    def read_only(scalar: Any, dimensions: int = 1) -> Any:
        return numba.types.Array(scalar, dimensions, "C", readonly=True)

    real = numba.from_dtype(dtype)
    examples = read_only(numba.int32, 2), read_only(real), read_only(real)
    return kernels.compiled(_learn_pairs, real[:, ::1], *examples, numba.float64, numba.float64)


def _learn_pairs(rows: Any, places: Any, target: Any, weights: Any, rate: float, l2: float) -> float:
    rank = rows.shape[1] - 3
    loss = 0.0
    for i in range(target.size):
        user = places[i, 0]
        item = places[i, 1]
        error = rows[user, 0] + rows[item, 0] - target[i]
        for f in range(1, rank + 1):
            error += rows[user, f] * rows[item, f]
        weight = float(weights[i]) if weights.size else 1.0
        loss += weight * error * error
        slope = weight * 2 * error
        for place in (user, item):
            gradient = slope + 2 * l2 * rows[place, 0]
            rows[place, rank + 1] += gradient * gradient
            rows[place, 0] -= rate * gradient / math.sqrt(1 + rows[place, rank + 1])
        user_squares = 0.0
        item_squares = 0.0
        for f in range(1, rank + 1):
            user_squares += (slope * rows[item, f] + 2 * l2 * rows[user, f]) ** 2
            item_squares += (slope * rows[user, f] + 2 * l2 * rows[item, f]) ** 2
        rows[user, rank + 2] += user_squares / rank
        rows[item, rank + 2] += item_squares / rank
        user_rate = rate / math.sqrt(1 + rows[user, rank + 2])
        item_rate = rate / math.sqrt(1 + rows[item, rank + 2])
        for f in range(1, rank + 1):
            before = rows[user, f]
            rows[user, f] -= user_rate * (slope * rows[item, f] + 2 * l2 * before)
            rows[item, f] -= item_rate * (slope * before + 2 * l2 * rows[item, f])
    return float(loss / target.size)
