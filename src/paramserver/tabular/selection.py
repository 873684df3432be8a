"""A lazy selection of matrix rows, which are copied only when they are read."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from paramserver.system.mapped_files import read_ahead
from paramserver.tabular.sparse import Features, copy_rows, row_range, rows_in_block
from paramserver.wire.progress import reading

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

    @property
    def stored_values(self) -> int:
        """The number of stored values. For some rows of a csr matrix, it is their share of all values."""
        return int(self.matrix.size) * len(self) // int(self.matrix.shape[0])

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

    def scan(self) -> Iterator[tuple[slice, Features]]:
        """Like `blocks`, but report the progress: a pass over rows that do not fit in memory takes long."""
        nbytes = self.stored_values * self.matrix.dtype.itemsize
        with reading(nbytes) as report:
            for rows, block in self.blocks():
                report(nbytes * rows.start // len(self))
                yield rows, block

    def read_ahead(self, rows: slice) -> None:
        """Start to read a range of rows from the disk, if the matrix is memory-mapped."""
        ranges = [(rows.start, rows.stop)]
        if self.rows is not None:
            chosen = self.rows[rows]
            # Do not read across large gaps, which hold the rows of other shards.
            runs = np.split(chosen, np.flatnonzero(np.diff(chosen) > len(chosen)) + 1)
            ranges = [(run[0], run[-1] + 1) for run in runs]
        for start, stop in ranges:
            if self.is_dense:
                read_ahead(self.matrix[start:stop])
            else:
                entries = slice(self.matrix.indptr[start], self.matrix.indptr[stop])
                read_ahead(self.matrix.data[entries])
                read_ahead(self.matrix.indices[entries])


def label_blocks(rows: int) -> list[slice]:
    """Return ranges of limited size that cover this many labels or weights."""
    return [slice(start, start + BLOCK_VALUES) for start in range(0, rows, BLOCK_VALUES)]
