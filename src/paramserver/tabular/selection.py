"""A lazy selection of matrix rows, which are copied only when they are read."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.tabular.sparse import Features, copy_rows, row_range, rows_in_block

#: Number of values in a block. It limits the memory for a memory-mapped matrix.
BLOCK_VALUES = 1 << 20


@dataclass(frozen=True, slots=True, eq=False)
class Selection:
    """Some rows of a dense or csr matrix, which may be memory-mapped. Methods count rows within the selection."""

    matrix: Features
    #: The rows of `matrix`: ascending, and without repeats. None means all of them.
    rows: NDArray[np.int64] | None = None

    def __len__(self) -> int:
        return int(self.matrix.shape[0]) if self.rows is None else len(self.rows)

    @property
    def is_dense(self) -> bool:
        """Whether the matrix is an ndarray."""
        return isinstance(self.matrix, np.ndarray)

    def only(self, rows: NDArray[np.int64]) -> Selection:
        """Return a selection of these ascending rows."""
        if len(rows) == len(self):
            return self
        return Selection(self.matrix, rows if self.rows is None else self.rows[rows])

    def copy_rows(self, rows: NDArray[np.int64]) -> Features:
        """Return a copy of these rows, in the given order."""
        return copy_rows(self.matrix, rows if self.rows is None else self.rows[rows])

    def read(self, start: int = 0, stop: int | None = None) -> Features:
        """Return a range of rows, by default all. It is not a copy if the whole matrix is selected."""
        if self.rows is not None:
            return copy_rows(self.matrix, self.rows[start:stop])
        stop = len(self) if stop is None else min(stop, len(self))
        return self.matrix if stop - start == len(self) else row_range(self.matrix, start, stop)

    def blocks(self) -> Iterator[tuple[slice, Features]]:
        """Yield all rows in blocks of limited size, each with its range."""
        step = rows_in_block(self.matrix, BLOCK_VALUES)
        for start in range(0, len(self), step):
            yield slice(start, start + step), self.read(start, start + step)

    def column(self, column: int) -> NDArray[Any]:
        """Return a column of a dense matrix, shape (len(self),)."""
        return np.asarray(self.matrix[slice(None) if self.rows is None else self.rows, column])
