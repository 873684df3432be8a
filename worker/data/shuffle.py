"""The order of a shard's rows in an epoch.

A small shard is shuffled row by row. A large one may not fit in memory, so it is cut into blocks of consecutive rows.
An epoch visits one *window* of blocks after another, and shuffles the rows within each. Source: Xu et al.,
"In-Database Machine Learning with CorgiPile" (SIGMOD 2022). Unlike there, a window has one block from every stretch of
the shard, so it resembles the whole shard even if the rows are sorted.

The order comes from the raw words of the generator Philox4x64-10. numpy guarantees that these never change, but not
that `Generator.permutation` stays the same. So all versions of numpy, and workers in other languages, have the same
batches.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

#: A window has at most about this many values, which take 64 MiB in float64.
WINDOW_VALUES = 1 << 23
#: More blocks make a window a better sample, and fewer are faster to read.
BLOCKS_PER_WINDOW = 512
#: A row's label and its place in the order take as much memory as this many values.
_VALUES_PER_ROW = 4


def count_windows(rows: int, values: int) -> int:
    """Return the number of windows of a shard whose features have this many stored values."""
    needed = math.ceil((values + _VALUES_PER_ROW * rows) / WINDOW_VALUES)
    return max(1, min(needed, rows // BLOCKS_PER_WINDOW))


def epoch_order(seed: int, shard: int, epoch: int, rows: int, stream: int = 0) -> NDArray[np.int64]:
    """Return a permutation, shape (rows,): the stable argsort of the first `rows` random words."""
    words = _words(seed, shard, epoch, stream, rows)
    # An unstable sort is several times as fast, and gives the same order unless two words are equal.
    order = np.argsort(words)
    return order if np.diff(words[order]).all() else np.argsort(words, kind="stable")


def _words(seed: int, shard: int, epoch: int, stream: int, count: int) -> NDArray[np.uint64]:
    """Return words of Philox4x64-10 with the key (seed · 2³² + shard, epoch), and `stream` in the counter's 2nd word.

    Source: Salmon et al., "Parallel random numbers: as easy as 1, 2, 3" (SC 2011).
    """
    key = np.array([(seed << 32) | shard, epoch], dtype=np.uint64)
    return np.random.Philox(key=key, counter=stream << 64).random_raw(count)


class EpochShuffle:
    """The order of a shard's rows in one epoch. It holds the order of only one window at a time.

    Args:
        windows: see `count_windows`.
        read_ahead: is called with each block of a window before its rows are needed.
    """

    def __init__(
        self,
        seed: int,
        shard: int,
        epoch: int,
        rows: int,
        windows: int = 1,
        read_ahead: Callable[[slice], None] | None = None,
    ) -> None:
        self.epoch = epoch
        self._key = seed, shard, epoch
        self._rows = rows
        self._windows = windows
        self._read_ahead = read_ahead
        #: The last window and its rows. Two threads may read different windows, so both are stored as one tuple.
        self._current = -1, np.empty(0, np.int64)

    def rows(self, start: int, stop: int) -> NDArray[np.int64]:
        """Return the rows at these positions of the epoch."""
        if self._windows == 1:
            return self._rows_of(0)[start:stop]
        parts = []
        while start < stop:
            window = bisect_right(self._window_starts, start) - 1
            offset = self._window_starts[window]
            parts.append(self._rows_of(window)[start - offset : stop - offset])
            start = self._window_starts[window + 1]
        return np.concatenate(parts)

    def blocks_of(self, window: int) -> list[slice]:
        """Return the rows of a window's blocks, in ascending order."""
        starts, stops = self._block_bounds
        return [*map(slice, starts[:, window].tolist(), stops[:, window].tolist())]

    @cached_property
    def _block_bounds(self) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Where each block starts and stops, shape (BLOCKS_PER_WINDOW, windows)."""
        count = BLOCKS_PER_WINDOW * self._windows
        words = _words(*self._key, self._windows, count).reshape(BLOCKS_PER_WINDOW, self._windows)
        blocks = np.argsort(words, axis=1, kind="stable") + np.arange(0, count, self._windows)[:, None]
        return blocks * self._rows // count, (blocks + 1) * self._rows // count

    @cached_property
    def _window_starts(self) -> list[int]:
        starts, stops = self._block_bounds
        return [0, *np.cumsum((stops - starts).sum(axis=0)).tolist()]

    def _rows_of(self, window: int) -> NDArray[np.int64]:
        current, rows = self._current
        if window == current:
            return rows
        if self._windows == 1:
            rows = epoch_order(*self._key, self._rows)
        else:
            blocks = self.blocks_of(window)
            if self._read_ahead is not None:
                for block in blocks:
                    self._read_ahead(block)
            rows = np.concatenate([np.arange(block.start, block.stop) for block in blocks])
            rows = rows[epoch_order(*self._key, len(rows), window)]
        self._current = window, rows
        return rows
