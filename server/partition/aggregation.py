"""Robust aggregation: combines the gradients of a round, some of which may be wrong, broken or hostile.

The median is built in. `examples/methods` has other methods, such as Krum, which a job names as classes.

Warning: every gradient of a round must be in memory at once. No method can tell an unusual shard from a hostile one, so
if shards differ greatly, the plain mean is more accurate.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from paramserver.wire.job.methods import Methods, checked_result, generator, method_errors
from paramserver.wire.job.schema import TrainSection
from paramserver.wire.tensors.layout import Array, Layout


def aggregate(
    train: TrainSection,
    methods: Methods,
    chunks: Sequence[Sequence[Array]],
    samples: Sequence[int],
    layout: Layout,
    step: int,
) -> Array:
    """Combine the gradients of a round with the user's class, or else take the median of each coordinate.

    The median tolerates hostile gradients if they are fewer than half. Source: Yin et al., "Byzantine-Robust
    Distributed Learning: Towards Optimal Statistical Rates", 2018, definition 1.

    Args:
        chunks: `chunks[c][s]` is block c of the gradient of shard s. The server has checked that all values are finite.
        samples: the number of examples that each gradient is summed over.
        step: number of the round.
    """
    rows = [np.concatenate(row) for row in zip(*chunks, strict=True)]
    # `rows` is empty if this server holds no part of θ, which can happen with several servers and a small θ.
    stack = np.stack(rows or [np.empty(0, layout.dtype)] * len(samples))
    for row, count in zip(stack, samples, strict=True):
        np.multiply(row, 1.0 / count, out=row)
    if methods.aggregation is None:
        assert train.aggregate == "median"
        median: Array = np.median(stack, axis=0)
        return median
    method_name = f"{train.aggregate}.aggregate"
    with method_errors(method_name):
        result = methods.aggregation.aggregate(stack, np.array(samples), generator(train.seed, step))
    return checked_result(result, stack.shape[1:], stack.dtype, method_name)
