"""Robust aggregation: combines the gradients of a round, some of which may be wrong, broken or hostile.

The methods take a stack of mean gradients: shape (n, size), one row per gradient in shard order, float32 or float64.
They return one gradient of shape (size,) in the same dtype. All values are finite: the server refuses other gradients.
`clip_rows` and `squared_distances` are helpers: the first scales the stack in place, the second returns a matrix.

Warning: every gradient of a round must be in memory at once. Only the mean weights gradients by sample count.
No method can tell an unusual shard from a hostile one, so if shards differ greatly, the plain mean is more accurate.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import combinations

import numpy as np

from paramserver.server.partition.norms import clip_factor, squared_norm
from paramserver.wire.job.methods import Aggregation, Methods, checked_result, generator, method_errors
from paramserver.wire.job.schema import TrainSection
from paramserver.wire.tensors.layout import GRID, Array, Layout


def aggregate(
    train: TrainSection,
    methods: Methods,
    chunks: Sequence[Sequence[Array]],
    samples: Sequence[int],
    layout: Layout,
    step: int,
) -> Array:
    """Combine the gradients of a round with the job's aggregation method.

    Args:
        chunks: `chunks[c][s]` is block c of the gradient of shard s.
        samples: the number of examples that each gradient is summed over.
        step: number of the round.
    """
    rows = [np.concatenate(row) for row in zip(*chunks, strict=True)]
    # `rows` is empty if this server holds no part of θ, which can happen with several servers and a small θ.
    stack = np.stack(rows or [np.empty(0, layout.dtype)] * len(samples))
    for row, count in zip(stack, samples, strict=True):
        np.multiply(row, 1.0 / count, out=row)
    if train.clip_shard_norm:
        clip_rows(stack, train.clip_shard_norm, layout)
    if methods.aggregation is not None:
        return _aggregate_by_user(methods.aggregation, train, stack, samples, step)
    match train.aggregate:
        case "median":
            return median(stack)
        case "trimmed_mean":
            return trimmed_mean(stack, train.trim)
        case "krum" | "multi_krum":
            selected = 1 if train.aggregate == "krum" else len(stack) - train.byzantine
            return multi_krum(stack, train.byzantine, selected, squared_distances(stack, layout))
        case "mean":
            return weighted_mean(stack, samples)


def _aggregate_by_user(
    method: Aggregation, train: TrainSection, stack: Array, samples: Sequence[int], step: int
) -> Array:
    what = f"{train.aggregate}.aggregate"
    with method_errors(what):
        result = method.aggregate(stack, np.array(samples), generator(train.seed, step))
    return checked_result(result, stack.shape[1:], stack.dtype, what)


def weighted_mean(stack: Array, samples: Sequence[int]) -> Array:
    """Return the mean of the rows, weighted by their sample counts."""
    weights = np.array(samples, np.float64) / sum(samples)
    mean: Array = np.zeros_like(stack[0])
    for row, weight in zip(stack, weights, strict=True):
        mean += row * stack.dtype.type(weight)
    return mean


def clip_rows(stack: Array, bound: float, layout: Layout) -> None:
    """Scale down in place every row whose Euclidean norm is above `bound`.

        g ← g · min(1, bound/‖g‖)

    Source: Sun et al., "Can You Really Backdoor Federated Learning?", 2019, applied there to differences of parameters.

    Warning: this helps against a few gradients of large norm. A hostile one within the bound counts in full.
    """
    for row in stack:
        factor = clip_factor(math.sqrt(squared_norm(layout, row)), bound)
        if factor != 1.0:
            np.multiply(row, factor, out=row)


def median(stack: Array) -> Array:
    """Return the median of each coordinate; for an even number of rows, the mean of the two in the middle.

    Tolerates hostile rows if they are fewer than half. Source: Yin et al., "Byzantine-Robust Distributed Learning:
    Towards Optimal Statistical Rates", 2018, definition 1.

    Warning: its variance is above that of the mean, and it is biased where the rows are skewed.
    """
    middle: Array = np.median(stack, axis=0)
    return middle


def trimmed_mean(stack: Array, trim: int) -> Array:
    """Return the mean of each coordinate without its `trim` smallest and `trim` largest values; 2·trim < n.

    Tolerates `trim` hostile rows. Source: Yin et al. 2018, definition 2 (with β = trim/n).
    """
    kept: Array = np.sort(stack, axis=0)[trim : len(stack) - trim].mean(axis=0)
    return kept


def multi_krum(stack: Array, byzantine: int, selected: int, distances: Array) -> Array:
    """Return the mean of the `selected` rows with the lowest Krum scores; `selected` = 1 is plain Krum.

    `distances` holds the squared distances between rows, float64 of shape (n, n).

    The score of a row is the sum of its squared distances to its n − byzantine − 2 nearest neighbours. Ties go to the
    lower row index. Tolerates `byzantine` hostile rows if n ≥ 2·byzantine + 3.

    Source: Blanchard et al., "Machine Learning with Adversaries: Byzantine Tolerant Gradient Descent", 2017, section 4.

    Warning: this needs n² distances between whole gradients. In many dimensions even honest rows are far apart, so a
    hostile row can shift a single coordinate by that whole distance and still look honest.
    """
    others = distances.copy()
    np.fill_diagonal(others, math.inf)
    scores = np.sort(others, axis=1)[:, : len(stack) - byzantine - 2].sum(axis=1)
    best = np.sort(np.argsort(scores, kind="stable")[:selected])
    chosen: Array = stack[best].mean(axis=0)
    return chosen


def squared_distances(stack: Array, layout: Layout) -> Array:
    """Return the squared distances between all rows, float64 of shape (n, n).

    As in `norms`, squares are summed in blocks of `GRID` elements, so the bits do not depend on the chunk size. The
    rows are also subtracted block by block, in cache. That is twice as fast as `squared_norm` on the whole difference.
    """
    distances = np.zeros((len(stack), len(stack)))
    for i, j in combinations(range(len(stack)), 2):
        sums = []
        for tensor in layout.tensors:
            for start in range(tensor.offset, tensor.offset + tensor.size, GRID):
                block = slice(start, min(start + GRID, tensor.offset + tensor.size))
                difference = stack[i, block].astype(np.float64) - stack[j, block]
                # An overflow to infinity is fine: Krum never picks that row.
                with np.errstate(over="ignore"):
                    sums.append(np.add.reduce(difference * difference))
        with np.errstate(over="ignore"):
            distances[i, j] = distances[j, i] = np.add.reduce(sums)
    return distances
