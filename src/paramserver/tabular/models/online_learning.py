"""Trains models with embedding tables example by example, with compiled loops.

Every parameter has its own learning rate, rate / √(1 + sum of its squared gradients), as in AdaGrad. The sums are
stored in the last columns of each row, which are the table's `memory`. The factors of a row share one sum, which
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


def learn_scores(
    params: dict[str, NDArray[Any]],
    places: dict[str, NDArray[np.int32]],
    batch: Batch,
    rate: float,
    is_logistic: bool,
    l2: float = 0.0,
) -> float:
    """Train a linear model, or a factorization machine if there is a table `v`, and return the mean loss.

    Args:
        params: the intercept `b` (1,), `w` (rows, 2) and `v` (rows, rank + 1), which are changed in place.
        places: for `w`, the row number of each stored entry of x. It is the same in `v`.
        batch: the examples.
        rate: the learning rate.
        is_logistic: whether the loss is the log loss of two classes. Otherwise it is the squared error.
        l2: strength of the L2 penalty on the rows that an example uses.
    """
    x, dtype = batch.x, params["b"].dtype
    weights = np.empty(0, dtype) if batch.weights is None else batch.weights
    target = batch.labels.astype(dtype) if is_logistic else batch.y
    factors = params.get("v", np.empty((0, 1), dtype))
    arrays = params["w"], factors, places["w"], x.data, x.indptr.astype(np.int64), target, weights, params["b"]
    return float(_loop("scores", dtype)(*arrays, rate, l2, is_logistic))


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
    return float(_loop("pairs", rows.dtype)(rows, places, batch.y, weights, rate, l2))


@lru_cache
def _loop(name: str, dtype: np.dtype[Any]) -> Callable[..., Any]:
    import numba  # an extra, and slow to import

    def given(scalar: Any, dimensions: int = 1) -> Any:
        return numba.types.Array(scalar, dimensions, "C", readonly=True)

    real, place, number = numba.from_dtype(dtype), numba.int32, numba.float64
    match name:
        case "pairs":
            examples = given(place, 2), given(real), given(real)
            return kernels.compiled(_learn_pairs, real[:, ::1], *examples, number, number)
        case _:
            tables = real[:, ::1], real[:, ::1], given(place)
            x, labels = (given(real), given(numba.int64)), (given(real), given(real))
            return kernels.compiled(_learn_scores, *tables, *x, *labels, real[::1], number, number, numba.boolean)


def _learn_scores(
    w: Any,
    v: Any,
    places: Any,
    x: Any,
    starts: Any,
    target: Any,
    weights: Any,
    b: Any,
    rate: float,
    l2: float,
    is_logistic: bool,
) -> float:
    rank, rows = v.shape[1] - 1, starts.size - 1
    has_factors, total = v.shape[0] > 0, np.zeros(rank)
    intercept, squares, loss = float(b[0]), 1.0, 0.0
    for row in range(rows):
        begin, end = starts[row], starts[row + 1]
        score = intercept
        for entry in range(begin, end):
            score += w[places[entry], 0] * x[entry]
        if has_factors:
            total[:] = 0
            for entry in range(begin, end):
                for f in range(rank):
                    weighted = v[places[entry], f] * x[entry]
                    total[f] += weighted
                    score -= weighted * weighted / 2
            for f in range(rank):
                score += total[f] * total[f] / 2
        weight = float(weights[row]) if weights.size else 1.0
        if is_logistic:
            small = math.exp(-abs(score))
            loss += weight * (max(score, 0.0) - score * target[row] + math.log1p(small))
            slope = weight * ((1 if score >= 0 else small) / (1 + small) - target[row])
        else:
            loss += weight * (score - target[row]) ** 2
            slope = weight * 2 * (score - target[row])
        squares += slope * slope
        intercept -= rate * slope / math.sqrt(squares)
        for entry in range(begin, end):
            place, value = places[entry], x[entry]
            gradient = slope * value + 2 * l2 * w[place, 0]
            w[place, 1] += gradient * gradient
            w[place, 0] -= rate * gradient / math.sqrt(1 + w[place, 1])
            if has_factors:
                summed = 0.0
                for f in range(rank):
                    gradient = slope * value * (total[f] - v[place, f] * value) + 2 * l2 * v[place, f]
                    summed += gradient * gradient
                v[place, rank] += summed / rank
                own = rate / math.sqrt(1 + v[place, rank])
                for f in range(rank):
                    v[place, f] -= own * (slope * value * (total[f] - v[place, f] * value) + 2 * l2 * v[place, f])
    b[0] = intercept
    return float(loss / rows)


def _learn_pairs(rows: Any, places: Any, target: Any, weights: Any, rate: float, l2: float) -> float:
    rank, loss = rows.shape[1] - 3, 0.0
    for i in range(target.size):
        one, other = places[i, 0], places[i, 1]
        error = rows[one, 0] + rows[other, 0] - target[i]
        for f in range(1, rank + 1):
            error += rows[one, f] * rows[other, f]
        weight = float(weights[i]) if weights.size else 1.0
        loss += weight * error * error
        slope = weight * 2 * error
        for place in (one, other):
            gradient = slope + 2 * l2 * rows[place, 0]
            rows[place, rank + 1] += gradient * gradient
            rows[place, 0] -= rate * gradient / math.sqrt(1 + rows[place, rank + 1])
        first, second = 0.0, 0.0
        for f in range(1, rank + 1):
            first += (slope * rows[other, f] + 2 * l2 * rows[one, f]) ** 2
            second += (slope * rows[one, f] + 2 * l2 * rows[other, f]) ** 2
        rows[one, rank + 2] += first / rank
        rows[other, rank + 2] += second / rank
        own, theirs = rate / math.sqrt(1 + rows[one, rank + 2]), rate / math.sqrt(1 + rows[other, rank + 2])
        for f in range(1, rank + 1):
            before = rows[one, f]
            rows[one, f] -= own * (slope * rows[other, f] + 2 * l2 * before)
            rows[other, f] -= theirs * (slope * before + 2 * l2 * rows[other, f])
    return float(loss / target.size)
