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
    x = batch.x
    dtype = params["b"].dtype
    weights = np.empty(0, dtype) if batch.weights is None else batch.weights
    target = batch.labels.astype(dtype) if is_logistic else batch.y
    factors = params.get("v", np.empty((0, 1), dtype))
    arrays = params["w"], factors, places["w"], x.data, x.indptr.astype(np.int64), target, weights, params["b"]
    return float(_compile_loop("scores", dtype)(*arrays, rate, l2, is_logistic))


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
    return float(_compile_loop("pairs", rows.dtype)(rows, places, batch.y, weights, rate, l2))


@lru_cache
def _compile_loop(name: str, dtype: np.dtype[Any]) -> Callable[..., Any]:
    import numba  # an extra, and slow to import

    def read_only(scalar: Any, dimensions: int = 1) -> Any:
        return numba.types.Array(scalar, dimensions, "C", readonly=True)

    real = numba.from_dtype(dtype)
    place = numba.int32
    number = numba.float64
    match name:
        case "pairs":
            examples = read_only(place, 2), read_only(real), read_only(real)
            return kernels.compiled(_learn_pairs, real[:, ::1], *examples, number, number)
        case _:
            tables = real[:, ::1], real[:, ::1], read_only(place)
            x = (read_only(real), read_only(numba.int64))
            labels = (read_only(real), read_only(real))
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
    rank = v.shape[1] - 1
    rows = starts.size - 1
    has_factors = v.shape[0] > 0
    total = np.zeros(rank)
    intercept = float(b[0])
    squares = 1.0
    loss = 0.0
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
            place = places[entry]
            value = x[entry]
            gradient = slope * value + 2 * l2 * w[place, 0]
            w[place, 1] += gradient * gradient
            w[place, 0] -= rate * gradient / math.sqrt(1 + w[place, 1])
            if has_factors:
                summed = 0.0
                for f in range(rank):
                    gradient = slope * value * (total[f] - v[place, f] * value) + 2 * l2 * v[place, f]
                    summed += gradient * gradient
                v[place, rank] += summed / rank
                factor_rate = rate / math.sqrt(1 + v[place, rank])
                for f in range(rank):
                    v[place, f] -= factor_rate * (
                        slope * value * (total[f] - v[place, f] * value) + 2 * l2 * v[place, f]
                    )
    b[0] = intercept
    return float(loss / rows)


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
