"""Chooses which rows to keep when a table reaches its row or age limit. It needs ten bytes of memory per row.

Here, a version is a step. Outside `sync`, all updates of a round have the same one.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from paramserver.server.partition.embeddings.column import private_array
from paramserver.wire.tensors.layout import Array

#: Number of sweeps for old rows per `max_age` steps. A full table also drops 1/`SWEEPS` of its rows.
SWEEPS = 8

#: Rows that are ranked at once, which bounds the temporary memory.
_BATCH_SIZE = 1 << 16

#: Returns an int64 for each of the rows at some indices. Rows with higher numbers stay.
Criterion = Callable[[Array], Array]


class EvictionLimits(NamedTuple):
    """Limits beyond which the oldest rows of a table are removed; 0 means no limit."""

    #: Maximum number of rows after an update.
    max_rows: int = 0
    #: Steps without an update after which a row may be removed.
    max_age: int = 0

    @property
    def is_set(self) -> bool:
        """Whether rows are ever removed."""
        return bool(self.max_rows or self.max_age)


NO_LIMITS = EvictionLimits()


def survivors(limits: EvictionLimits, version: int, touched: Array, tie_breakers: Sequence[Criterion]) -> Array | None:
    """Return a mask of the rows that stay, shape (n,); None if no eviction is due.

    An eviction rebuilds the index, so it happens rarely and for many rows. When it happens depends only on the version
    and the number of rows.

    Args:
        touched: the version of each row's last update, shape (n,).
        tie_breakers: decide between rows of the same age, in this order. The last one has no ties.
    """
    is_full = 0 < limits.max_rows < touched.size
    is_sweep_due = limits.max_age > 0 and version % math.ceil(limits.max_age / SWEEPS) == 0
    if not is_full and not is_sweep_due:
        return None
    is_recent = private_array(touched.shape, np.dtype(bool))
    if is_sweep_due:
        np.greater_equal(touched, version - limits.max_age, out=is_recent)
    else:
        is_recent[:] = True
    if not 0 < limits.max_rows < np.count_nonzero(is_recent):
        return is_recent
    return _highest(is_recent, limits.max_rows - limits.max_rows // SWEEPS, [touched.take, *tie_breakers])


def _highest(is_candidate: Array, count: int, criteria: Sequence[Criterion]) -> Array:
    """Return a mask of the `count` best candidates. `is_candidate` is overwritten."""
    is_chosen = private_array(is_candidate.shape, is_candidate.dtype)
    for criterion in criteria:
        cutoff = _nth_highest(is_candidate, count, criterion)
        for indices in _batches(is_candidate):
            values = criterion(indices)
            is_chosen[indices] = values > cutoff
            is_candidate[indices] = values == cutoff
            count -= int(np.count_nonzero(values > cutoff))
    is_chosen |= is_candidate
    return is_chosen


def _nth_highest(is_candidate: Array, count: int, criterion: Criterion) -> int:
    values = private_array((int(np.count_nonzero(is_candidate)),), np.dtype(np.int64))
    filled = 0
    for indices in _batches(is_candidate):
        values[filled : filled + indices.size] = criterion(indices)
        filled += indices.size
    values.partition(-count)
    return int(values[-count])


def _batches(mask: Array) -> Iterator[Array]:
    """Yield the indices that a mask marks."""
    for start in range(0, mask.size, _BATCH_SIZE):
        yield start + np.flatnonzero(mask[start : start + _BATCH_SIZE])
