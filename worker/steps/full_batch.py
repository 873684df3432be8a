"""The gradient over all rows of a shard that may not fit in memory."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import numpy as np

from paramserver.models.batches import Batch
from paramserver.models.model import Params


def mean_over_blocks(
    blocks: Iterable[Batch], gradient_of: Callable[[Batch], tuple[float, Params]], rows: int
) -> tuple[float, Params]:
    """Return the mean loss and the mean gradient of blocks that have `rows` rows in all. They are added in float64."""
    mean_loss = 0.0
    totals: Params = {}
    arrays: Params = {}
    for block in blocks:
        loss, arrays = gradient_of(block)
        share = block.n / rows
        mean_loss += share * loss
        for name, values in arrays.items():
            totals[name] = totals.get(name, 0.0) + np.multiply(values, share, dtype=np.float64)
    return mean_loss, {name: totals[name].astype(values.dtype) for name, values in arrays.items()}
