"""The norm of the whole gradient, bit-identical for any number of servers.

Squares are summed in blocks of `GRID` elements, counted from the start of each tensor, and then the block sums are
added in order. Each server sums its own blocks, so any server that has all the sums can compute the norm. If θ is too
small to be split at block boundaries, it is split anywhere, and the servers exchange the values instead of sums.

`averaged` names the tensors that are averaged, see `OptimizerSection.averaged`. They are left out.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence

import numpy as np

from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import GRID, Array, Layout


def needs_norm(job: Job) -> bool:
    """Return whether every update of the job needs the norm of its gradient."""
    return job.optimizer.clip_norm > 0 or job.stop.tolerance > 0


def squared_norm(layout: Layout, vector: Array, rows: Sequence[float] = (), averaged: Collection[str] = ()) -> float:
    """Return the sum of squares of a vector that one server holds completely; for `rows` see `sum_of_squares`."""
    return sum_of_squares(layout, [partial_squares(layout, vector, averaged)], rows, averaged)


def partial_squares(layout: Layout, vector: Array, averaged: Collection[str] = ()) -> Array:
    """Return one server's share of a sum of squares: a float64 sum per block, or the values if a block is split."""
    return _tensor_squares(layout, vector, averaged) if layout.is_on_grid else vector


def sum_of_squares(
    layout: Layout, parts: Sequence[Array], rows: Sequence[float] = (), averaged: Collection[str] = ()
) -> float:
    """Return the sum of squares of a whole vector.

    Args:
        layout: the layout of any one server.
        parts: what `partial_squares` returned on each server, in server order.
        rows: numbers that add up to the sum of squares of the rows of tables.
    """
    whole = np.concatenate(parts)
    blocks = whole if layout.is_on_grid else _tensor_squares(layout.whole, whole, averaged)
    with np.errstate(over="ignore"):
        return float(np.add.reduce(blocks) + math.fsum(rows))


def _tensor_squares(layout: Layout, vector: Array, averaged: Collection[str]) -> Array:
    included = (tensor for tensor in layout.tensors if tensor.name not in averaged)
    sums = [block_squares(vector[tensor.place]) for tensor in included]
    return np.concatenate(sums) if sums else np.empty(0)


def block_squares(values: Array) -> Array:
    """Return the sum of squares of each block of `values`: a tensor, or a part that starts at a block boundary.

    Squares and sums are in float64, so float32 values cannot overflow; a float64 value above 1e154 gives infinity.
    """
    work = np.empty(min(values.size, GRID), np.float64)
    sums = np.empty(math.ceil(values.size / GRID), np.float64)
    with np.errstate(over="ignore"):
        for index in range(sums.size):
            block = values[index * GRID : (index + 1) * GRID]
            squares = work[: block.size]
            np.copyto(squares, block)
            squares *= squares
            sums[index] = np.add.reduce(squares)
    return sums


def clip_factor(gradient_norm: float, clip_norm: float) -> float:
    """Return the factor that brings a gradient of this norm down to `clip_norm`, where 0 is no bound.

    Source: Pascanu, Mikolov & Bengio, "On the difficulty of training recurrent neural networks", 2013,
    algorithm 1.

    Warning: with a bound well below the usual norm all steps have the same length, and do not shrink as training
    converges.
    """
    return clip_norm / gradient_norm if 0 < clip_norm < gradient_norm else 1.0
