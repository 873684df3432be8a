"""Sparse matrices. They need scipy, which is an optional dependency."""

from __future__ import annotations

from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from paramserver.wire.errors import DataError

#: A dense 2-D ndarray or a `scipy.sparse.csr_array`; scipy is optional, so the type is `Any`.
Features: TypeAlias = Any

#: The number of features if column numbers are hashes, which can be any int64 of 0 or more.
HASHED_FEATURES = 2**63 - 1


def mapped_csr(values: NDArray[Any], indices: NDArray[Any], starts: NDArray[Any], features: int) -> Features:
    """Return a csr array of shape (len(starts) − 1, features); row i has `values[starts[i]:starts[i + 1]]`.

    The entries, which may be memory-mapped, are neither copied nor checked.

    Raises:
        DataError: if scipy is missing.
    """
    x = _csr_array()((len(starts) - 1, features), dtype=values.dtype)
    # If `starts` and `indices` have different types, scipy copies all indices for every operation.
    starts = starts.astype(indices.dtype, copy=False) if len(indices) <= np.iinfo(indices.dtype).max else starts
    x.data = values
    x.indices = indices
    x.indptr = starts
    return x


def as_csr(x: Any) -> Features:
    """Return a scipy matrix or array of any sparse format as a csr array without duplicate entries."""
    converted = _csr_array()(x)
    if not converted.has_canonical_format:
        converted = converted.copy()
        converted.sum_duplicates()
    return converted


def with_features(x: Features, features: int) -> Features:
    """Return csr `x` with this number of features. Extra features are dropped, and missing ones are zero."""
    if x.shape[1] > features:
        return x[:, :features]
    return mapped_csr(x.data, x.indices, x.indptr, features)


def row_range(x: Features, start: int, stop: int) -> Features:
    """Return a view of some rows, dense or csr."""
    if isinstance(x, np.ndarray):
        return x[start:stop]
    first, last = int(x.indptr[start]), int(x.indptr[stop])
    return mapped_csr(x.data[first:last], x.indices[first:last], x.indptr[start : stop + 1] - first, x.shape[1])


def copy_rows(x: Features, rows: NDArray[np.int64]) -> Features:
    """Return a copy of some rows, dense or csr, in the given order."""
    if isinstance(x, np.ndarray):
        # `take` is up to three times as fast as indexing, but it would first copy an array that is not contiguous.
        return x.take(rows, axis=0) if x.flags.c_contiguous else np.asarray(x)[rows]
    begins = x.indptr[rows].astype(np.int64)
    counts = x.indptr[rows + 1] - begins
    starts = np.concatenate([[0], np.cumsum(counts)])
    width = len(x.data) // max(1, x.shape[0])
    if width and len(x.data) == width * x.shape[0] and (counts == width).all() and (begins == rows * width).all():
        # The rows of a table have equal lengths. Copying them whole is several times as fast.
        values, indices = (np.asarray(each).reshape(-1, width).take(rows, axis=0) for each in (x.data, x.indices))
        return mapped_csr(values.ravel(), indices.ravel(), starts, x.shape[1])
    entries = np.arange(starts[-1]) + np.repeat(begins - starts[:-1], counts)
    return mapped_csr(x.data[entries], x.indices[entries], starts, x.shape[1])


def rows_in_block(x: Features, values: int) -> int:
    """Return how many rows, dense or csr, hold about this number of values; at least 1."""
    stored = x.shape[0] * x.shape[1] if isinstance(x, np.ndarray) else len(x.data)
    return int(max(1, values * x.shape[0] // max(1, stored)))


def _csr_array() -> Any:
    try:
        from scipy.sparse import csr_array
    except ImportError:
        raise DataError("sparse data needs scipy, which is missing: pip install 'paramserver[sparse]'") from None
    return csr_array
