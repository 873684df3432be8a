"""Holds out rows of data in memory, for `test=0.2` and `validation=0.2`, and for early stopping in the estimators."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from paramserver.models.examples import Examples
from paramserver.wire.errors import DataError


def hold_out(
    data: Any, shares: Mapping[str, float], seed: int, classes: NDArray[Any] | None = None
) -> tuple[Any, dict[str, Any]]:
    """Return the remaining rows, and the held-out rows for each name. Every part keeps the order of the data.

    Args:
        data: any data that `open_table` takes, or examples.
        shares: the share of all rows that each name gets, such as `{"test": 0.2}`.
        seed: determines which rows are held out, together with the number of rows and the shares.
        classes: the class of each row. If given, every part has its share of each class, and at least one row of each
            class remains.

    Raises:
        DataError: if a part would be empty, or the features and the labels have different numbers of rows.
    """
    if isinstance(data, Examples):
        others, parts = hold_out(np.arange(len(data)), shares, seed, classes)
        return data.only(others), {name: data.only(part) for name, part in parts.items()}
    is_tuple = isinstance(data, tuple)
    columns = [_materialize(each) for each in (data if is_tuple else (data,))]
    counts = [rows_of(each) for each in columns if each is not None]
    if len({*counts}) != 1:
        raise DataError(f"features, labels and weights have different numbers of rows: {', '.join(map(str, counts))}")
    rows = np.random.default_rng(seed).permutation(counts[0])
    ends = np.cumsum([round(share * len(rows)) for share in shares.values()])
    if classes is not None:
        rows = _stratified_order(rows, classes)
        ends = np.minimum(ends, len(rows) - len(np.unique(classes)))
    chosen = [np.sort(each) for each in np.split(rows, ends)]
    if not all(map(len, chosen)):
        asked = " and ".join(f"{name}={share:g}" for name, share in shares.items())
        raise DataError(
            f"{asked} cannot divide {len(rows)} rows: every part needs at least one, also the training data"
        )
    *held_out, remaining = (
        tuple(_select(each, part) for each in columns) if is_tuple else _select(columns[0], part) for part in chosen
    )
    return remaining, dict(zip(shares, held_out, strict=True))


def _stratified_order(rows: NDArray[np.int64], classes: NDArray[Any]) -> NDArray[np.int64]:
    """Order the rows so that each class is spread evenly over them, and one row of each class is at the end."""
    _, numbers, sizes = np.unique(classes[rows], return_inverse=True, return_counts=True)
    by_class = np.argsort(numbers, kind="stable")
    size = np.repeat(sizes, sizes)
    rank = np.arange(len(rows)) - np.repeat(np.cumsum(sizes) - sizes, sizes)
    position = np.empty(len(rows))
    position[by_class] = np.where(rank == size - 1, 1.0, (rank + 0.5) / size)
    return rows[np.argsort(position, kind="stable")]


def rows_of(data: Any) -> int:
    """Return the number of rows of features, labels or a table; 0 if it is not known yet."""
    if isinstance(data, Mapping):
        data = next(iter(data.values()), ())
    shape = getattr(data, "shape", None)
    if shape:
        return int(shape[0])
    return len(data) if hasattr(data, "__len__") else 0


def _materialize(data: Any) -> Any:
    """Load a lazy query or an Arrow stream into a table whose rows can be indexed."""
    if hasattr(data, "collect_schema") and hasattr(data, "collect"):
        return data.collect()
    is_foreign = hasattr(data, "__arrow_c_stream__") and not hasattr(data, "__getitem__")
    return pa.table(data) if is_foreign else data


def _select(data: Any, rows: NDArray[np.int64]) -> Any:
    """Return some rows of features, labels, weights or a table, as the same type."""
    if data is None:
        return None
    if isinstance(data, Mapping):
        return {name: _select(column, rows) for name, column in data.items()}
    if hasattr(data, "iloc"):
        return data.iloc[rows]
    if isinstance(data, pa.Table | pa.Array | pa.ChunkedArray):
        return data.take(rows)
    if hasattr(data, "tocsr"):
        return data.tocsr()[rows]
    return [data[row] for row in rows] if isinstance(data, Sequence) else data[rows]
