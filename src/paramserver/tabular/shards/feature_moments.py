"""Computes the moments of the features of a shard, and finds features with very large values."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.tabular.selection import BLOCK_VALUES, Selection
from paramserver.tabular.sparse import Features, copy_rows, row_range, rows_in_block
from paramserver.wire.errors import DataError
from paramserver.wire.statistics.moments import Moments, combine

#: Gradient descent is slow, or diverges at usual learning rates, if a feature has larger values.
LARGE_SCALE = 100.0


def find_large_feature(x: Features) -> int | None:
    """Return the first column, dense or csr, with values that are too large to train on without scaling, if any."""
    sample = row_range(x, 0, min(rows_in_block(x, BLOCK_VALUES), x.shape[0]))
    if isinstance(sample, np.ndarray):
        large = np.flatnonzero((np.abs(sample) > LARGE_SCALE).any(axis=0))
    else:
        large = sample.indices[np.abs(sample.data) > LARGE_SCALE]
    return int(large.min()) if large.size else None


def moments(
    x: Features | Selection, weights: NDArray[Any] | None = None, columns: Sequence[int] | None = None
) -> Moments:
    """Return the moments of the rows of `x`, dense or csr, of any real dtype, computed in float64.

    Args:
        x: the rows, with NaN for empty cells, which do not count.
        weights: the weight of each row, shape (n,).
        columns: the columns of dense rows that are wanted; None for all.

    Raises:
        DataError: if a feature has infinite values.
    """
    total = None
    with np.errstate(invalid="ignore", over="ignore"):
        for rows, block in (x if isinstance(x, Selection) else Selection(x)).scan():
            wanted = block if columns is None else block.take(np.array(columns, np.int64), axis=1)
            part = _block_moments(wanted, None if weights is None else weights[rows])
            total = part if total is None else combine([total, part])
    assert total is not None
    bad = total.overflown
    if bad.size:
        column = bad[0] if columns is None else columns[bad[0]]
        raise DataError(f"feature {column} has NaN, infinite or very large values, so it has no mean and deviation")
    return total


def _block_moments(x: Features, weights: NDArray[Any] | None) -> Moments:
    if weights is not None and not weights.all():
        # Drop the rows of weight 0, which are treated as absent.
        chosen = np.flatnonzero(weights)
        x = copy_rows(x, chosen)
        weights = weights[chosen]
        if not len(chosen):
            return Moments(*np.zeros((3, x.shape[1])))
    if not isinstance(x, np.ndarray):
        return _sparse_moments(x, weights)
    # Force row-major order for reproducible sums. numpy sums in memory order, which is row-major for arrays from files
    # but column-major for pandas tables.
    return _dense_moments(np.ascontiguousarray(x), weights)


def _dense_moments(x: NDArray[Any], weights: NDArray[Any] | None) -> Moments:
    has_value = ~np.isnan(x)
    cell_weights = None
    if weights is not None or not has_value.all():
        cell_weights = has_value * (1.0 if weights is None else weights.astype(np.float64)[:, None])
        x = np.where(has_value, x, 0.0)

    def total(values: NDArray[Any]) -> Any:
        return (values if cell_weights is None else cell_weights * values).sum(axis=0)

    # Subtract the first value, so that a constant feature has a deviation of exactly 0.
    shift = x[has_value.argmax(axis=0), np.arange(x.shape[1])].astype(np.float64)
    shifted = x - shift
    count = len(x) if cell_weights is None else cell_weights.sum(axis=0)
    mean = total(shifted) / np.where(count == 0, 1, count)
    return Moments(count, shift + mean, total(np.square(shifted - mean)))


def _sparse_moments(x: Features, weights: NDArray[Any] | None) -> Moments:
    """Return the moments of csr rows. The implicit zeros take no memory."""
    rows, features = x.shape
    total = partial(np.bincount, minlength=features)
    columns = x.indices
    values = x.data.astype(np.float64)
    row_weights = np.ones(rows) if weights is None else weights.astype(np.float64)
    entry_weights = np.repeat(row_weights, np.diff(x.indptr))
    has_zeros = total(columns) < rows
    zeros = np.where(has_zeros, np.maximum(row_weights.sum() - total(columns, entry_weights), 0), 0)
    is_empty = np.isnan(values)
    if has_missing := is_empty.any():
        columns = columns[~is_empty]
        values = values[~is_empty]
        entry_weights = entry_weights[~is_empty]
    counts: NDArray[np.float64] = zeros + total(columns, entry_weights)
    # Shift as in `_dense_moments`, but only features without zeros. If an index is repeated, numpy assigns the last
    # value.
    shift = np.zeros(features)
    shift[columns[::-1]] = values[::-1]
    shift[has_zeros] = 0
    mean = shift + total(columns, entry_weights * (values - shift[columns])) / np.where(counts == 0, 1, counts)
    m2 = total(columns, entry_weights * np.square(values - mean[columns])) + zeros * np.square(mean)
    return Moments(rows if weights is None and not has_missing else counts, mean, m2)
