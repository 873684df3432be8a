"""The steps from rows of a source to the arrays of a batch, which training and scoring share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.loading.error_text import safe_repr
from paramserver.tabular.source import MISSING_LABEL_ADVICE, SelectedRows, Source
from paramserver.tabular.sparse import Features, mapped_csr
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError
from paramserver.wire.statistics.labels import (
    class_numbers,
    labels_of,
)


def have_missing_values(x: Features) -> NDArray[np.bool_]:
    """Return which rows, dense or csr, have an empty cell: shape (n,)."""
    if isinstance(x, np.ndarray):
        return np.asarray(np.isnan(x).any(axis=1))
    is_missing = np.zeros(x.shape[0], bool)
    # The row of an entry is the last that starts at or before it.
    is_missing[np.searchsorted(x.indptr, np.flatnonzero(np.isnan(x.data)), side="right") - 1] = True
    return is_missing


class RowFilter:
    """Leaves out rows as `data.missing` says, and counts them over all blocks."""

    def __init__(self, missing: str) -> None:
        self._missing = missing
        #: Number of rows so far, including those that were left out.
        self.rows = 0
        self.left_out = 0
        self._without_label = 0

    def apply(self, rows: SelectedRows) -> SelectedRows:
        """Return the rows that are kept, which may be none."""
        self.rows += len(rows.y)
        if self._missing == "error" or not len(rows.y):
            return rows
        is_left_out = np.isnan(rows.y.reshape(len(rows.y), -1)).any(axis=1)
        self._without_label += int(is_left_out.sum())
        if self._missing == "drop":
            is_left_out |= np.concatenate([have_missing_values(block) for _, block in rows.x.scan()])
        self.left_out += int(is_left_out.sum())
        return rows.only(np.flatnonzero(~is_left_out)) if is_left_out.any() else rows

    def check_some_kept(self, where: str) -> None:
        """Raise a `DataError` if there were rows, and all of them were left out."""
        if not self.rows or self.left_out < self.rows:
            return
        if self._without_label == self.rows:
            raise DataError(
                f"none of the {self.rows} rows of {where} has a label: check `label`, or remove the rows without one"
            )
        raise DataError(
            f'all {self.rows} rows of {where} have an empty cell, so missing = "drop" leaves none: leave out the '
            'columns with the most empty cells (`ignore`), or use missing="mean"'
        )


def usable_rows(rows: SelectedRows, missing: str, where: Callable[[], str]) -> tuple[SelectedRows, int]:
    """Return the rows that `data.missing` keeps, and the number of rows that it leaves out."""
    row_filter = RowFilter(missing)
    kept = row_filter.apply(rows)
    if not len(kept.y):
        row_filter.check_some_kept(where())
    return kept, row_filter.left_out


def batch_labels(
    y: NDArray[Any], source: Source, stats: pb.DatasetStats, known: Sequence[int], dtype: np.dtype[Any]
) -> tuple[NDArray[Any], NDArray[np.int64] | None]:
    """Return `Batch.y` and `Batch.numbers`; `known` lists the labels of the classes.

    Raises:
        DataError: if a label is missing, or labels are text here but numbers in the training data, or vice versa.
    """
    if np.isnan(y).any():
        row = int(np.flatnonzero(np.isnan(y.reshape(len(y), -1)).any(axis=1))[0])
        raise DataError(
            f"the label {source.label!r} is empty in {np.isnan(y).sum()} rows, such as row {row}. "
            f"{MISSING_LABEL_ADVICE}"
        )
    if (source.label_categories is not None) != bool(stats.names):
        here, before = ("text", "numbers") if not stats.names else ("numbers", "text")
        raise DataError(f"the label {source.label!r} is {here}, but {before} in the training data")
    if source.label_categories is not None:
        # The labels of a DataFrame keep their blanks, so that predictions equal them. Those of a csv file do not.
        exact = {name: number for number, name in enumerate(stats.names)}
        stripped = {name.strip(): number for name, number in exact.items()}
        class_indices = np.array(
            [exact.get(name, stripped.get(name.strip(), -1)) for name in source.label_categories], np.int64
        )
        result = class_indices[y.astype(np.int64)]
        return make_read_only(result.astype(dtype)), make_read_only(result) if (result < 0).any() else None
    # Keep labels in float64 until they are standardised: float32 would lose the differences between large values.
    labels = make_read_only(np.array(cast_checked(y, np.dtype(np.float64) if stats.label_deviation else dtype)))
    if not known and stats.classes and y.ndim == 1 and ((y < 0) | (y >= stats.classes)).any():
        # The classes are 0, 1, 2, …, but there may be new labels if the job starts from an earlier model.
        known = labels_of(stats)
    numbers = class_numbers(y, known) if known and y.ndim == 1 else _exact_labels_if_rounded(y, labels)
    return labels, None if numbers is None else make_read_only(numbers)


def total_weight(stats: pb.DatasetStats) -> float:
    """Return `Batch.total`. Tiny weights, such as inverse variances, must not make the penalty large."""
    return max(1.0, stats.weight) if stats.weight else stats.rows


def _exact_labels_if_rounded(y: NDArray[Any], rounded: NDArray[Any]) -> NDArray[np.int64] | None:
    """Return integer labels as int64 if the job's dtype has rounded any of them; otherwise None."""
    with np.errstate(invalid="ignore"):
        is_exact = (rounded.astype(y.dtype) == y).all()
    if is_exact or (y % 1 > 0).any():
        return None
    return y.astype(np.int64)


def weighted_by_class(
    weights: NDArray[Any] | None, factors: NDArray[np.float64], y: NDArray[Any], numbers: NDArray[np.int64] | None
) -> NDArray[np.float64]:
    """Return the weights of rows times the factors of their classes; `y` and `numbers` as in `Batch`."""
    row_factors = factors[y.astype(np.int64) if numbers is None else numbers]
    return row_factors if weights is None else row_factors * weights


def normalised_weights(weights: NDArray[Any], rows: int, total: float, dtype: np.dtype[Any]) -> NDArray[Any]:
    """Return weights whose mean over all `rows` of the data is 1, if their sum is `total`."""
    if not total:
        raise DataError("data.weight: the weights of all rows are 0, so there is nothing to learn")
    normalised: NDArray[Any] = make_read_only((weights * (rows / total)).astype(dtype))
    return normalised


def in_source_shape(x: Features, source: Source) -> Features:
    """Return examples in the shape that they have in the source."""
    return x.reshape(len(x), *source.shape) if source.shape else x


def cast_checked(values: Features, dtype: np.dtype[Any]) -> Features:
    """Return features or labels in the job's dtype, and refuse a value that is too large for it."""
    is_dense = isinstance(values, np.ndarray)
    try:
        with np.errstate(over="raise"):
            if is_dense:
                return np.ascontiguousarray(values, dtype)
            # Avoid scipy's `astype`, which sorts the entries of every row.
            return mapped_csr(values.data.astype(dtype, copy=False), values.indices, values.indptr, values.shape[1])
    except FloatingPointError:
        largest = float(np.nanmax(np.abs(values if is_dense else values.data)))
        raise DataError(
            f'the data have the value {safe_repr(largest)}, which is too large for {dtype}: set dtype="float64", '
            "or scale it"
        ) from None


def make_read_only(array: Features) -> Features:
    """Make an array read-only: a model that changes its batch in place would change all later steps."""
    (array if isinstance(array, np.ndarray) else array.data).flags.writeable = False
    return array
