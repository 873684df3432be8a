"""The validation or test rows that a worker scores: all of them, or the parts that belong to its shards."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.wire.tensors.layout import Array

#: Encoded blocks stay in memory between validations if all parts together take at most this much.
MAX_KEPT_BYTES = 1 << 26

#: Makes one pass over a part: yields its blocks, and returns notes on its rows.
BlockReader = Callable[[], Generator[Batch, None, tuple[str, ...]]]


class HeldOutSource(Protocol):
    """The validation or the test data of a job. Reading them may raise a `DataError`."""

    @property
    def is_large(self) -> bool:
        """Whether they are worth dividing among the workers. This depends only on the data."""

    def parameters_to_score(self, theta: dict[str, Array]) -> dict[str, Array]:
        """Return θ with any adjustment that the result gets, so that the scores are those of the saved model."""

    def open_part(self, part: int, parts: int) -> BlockReader:
        """Open one of `parts` parts, which together have every row once."""


class HeldOutPart:
    """The blocks of one of `parts` parts. A small part is encoded once, and a large one in every iteration."""

    def __init__(self, read: BlockReader, parts: int) -> None:
        self._read = read
        #: Warnings about the rows, such as how many are left out; empty until all blocks have been read.
        self._notes: tuple[str, ...] = ()
        self._kept = self._read_if_small(MAX_KEPT_BYTES // parts)

    def __iter__(self) -> Iterator[Batch]:
        return self._read_blocks() if self._kept is None else iter(self._kept)

    def check(self) -> tuple[str, ...]:
        """Read all blocks to find errors, and return the notes on the rows."""
        for _ in self:
            pass
        return self._notes

    def _read_blocks(self) -> Iterator[Batch]:
        self._notes = yield from self._read()

    def _read_if_small(self, max_bytes: int) -> list[Batch] | None:
        blocks: list[Batch] = []
        nbytes = 0
        for batch in self._read_blocks():
            x = batch.x
            nbytes += x.nbytes if isinstance(x, np.ndarray) else x.data.nbytes + x.indices.nbytes
            nbytes += batch.y.nbytes
            # Keep a single block of any size, since scoring needs that much memory anyway.
            if blocks and nbytes > max_bytes:
                return None
            blocks.append(batch)
        return blocks


def rows_of_part(rows: int, part: int, parts: int) -> NDArray[np.int64]:
    """Return the row numbers of one of `parts` consecutive ranges of nearly equal size."""
    return np.arange(rows * part // parts, rows * (part + 1) // parts, dtype=np.int64)
