"""Builds a sketch from a sample of rows, so that workers can compare data that has no file digest."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.examples import Examples, tree_leaves
from paramserver.wire.statistics.source_version import SUMS_PER_PART, TOLERANCE, sketch, sums_of

#: Maximum number of rows sampled from data in memory.
MAX_SAMPLE_ROWS = 1024
#: If rows are wide, fewer are sampled, so that the sample has about this many values.
TARGET_SAMPLE_VALUES = 1 << 18
#: Number of examples sampled from a dataset, which may be slow to read. It is also the minimum sample of wide rows.
SAMPLE_EXAMPLES = 32
#: How often the sample of a dataset is read, to find the parts that are random.
SAMPLE_READS = 3
#: The tensors of an example are divided among this many parts.
PARTS_PER_EXAMPLE = 4


def spread_rows(rows: int, count: int) -> NDArray[np.int64]:
    """Return up to `count` evenly spaced row numbers, including the first and the last."""
    count = min(rows, count)
    return np.arange(count, dtype=np.int64) * (rows - 1) // max(1, count - 1)


def sample_size(width: int) -> int:
    """Return how many rows to sample from data in memory if each has this many values."""
    return min(MAX_SAMPLE_ROWS, max(SAMPLE_EXAMPLES, TARGET_SAMPLE_VALUES // max(1, width)))


def sketch_of_examples(examples: Examples, is_seeded: bool = False) -> str:
    """Sketch the examples, except for parts that change on every read, as with random augmentation.

    With `is_seeded`, random transforms draw the same numbers each time, so their results are part of the sketch.
    """
    read = examples.read_seeded if is_seeded else examples.read
    try:
        if examples.are_in_memory:
            width = sum(map(np.size, values_of(examples.read(spread_rows(len(examples), 1)))))
            return sketch(len(examples), [*_sums([examples.read(spread_rows(len(examples), sample_size(width)))])])
        rows = spread_rows(len(examples), SAMPLE_EXAMPLES)
        # Read examples one by one, because their shapes may differ too much for a batch.
        reads = np.array([_sums([read(row) for row in rows[:, None]]) for _ in range(SAMPLE_READS)])
    except Exception:
        # Ignore an unreadable example here. Training reports it later, with its shard and step.
        return ""
    is_random = np.ptp(reads, axis=0).max(axis=1) > TOLERANCE / 1000
    return sketch(len(examples), [*np.where(is_random[:, None], np.full(SUMS_PER_PART, np.nan), reads[0])])


def _sums(batches: Sequence[Any]) -> NDArray[np.float64]:
    """Return the sums of each part of these batches, shape (PARTS_PER_EXAMPLE, SUMS_PER_PART)."""
    leaves = [values_of(batch) for batch in batches]
    parts = ([leaf for each in leaves for leaf in each[part::PARTS_PER_EXAMPLE]] for part in range(PARTS_PER_EXAMPLE))
    return np.array([sums_of(np.concatenate([np.zeros(0), *part])) for part in parts])


def values_of(batch: Any) -> list[NDArray[np.float64]]:
    """Return the numbers in each tensor or array of a batch."""
    # Let PyTorch convert its own tensors, because numpy cannot handle types such as bfloat16.
    arrays = (each.detach().cpu().double().numpy() if hasattr(each, "detach") else each for each in tree_leaves(batch))
    return [np.asarray(each, np.float64).ravel() for each in arrays if each.dtype.kind not in "OUS"]
