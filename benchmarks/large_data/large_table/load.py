"""The table of the benchmark, and the keys that each step updates."""

from __future__ import annotations

import math
import time
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

SERVERS = 2
#: The name of the job and of its table.
NAME = "table"
#: The number of keys that a step draws once the table is full.
DRAWS = 8192
ZIPF_EXPONENT = 1.05
#: Has a line for each step that has begun, with its number and the monotonic time.
STEPS_FILE = "steps.txt"

#: Spreads the row numbers over all keys. It is odd, so the multiplication can be undone.
_MULTIPLIER = 0x9E3779B97F4A7C15


class RowKind(NamedTuple):
    """The width of a row, and the optimizer whose state is stored with it."""

    dim: int
    optimizer: str
    #: The key, the values and the optimizer's state.
    nbytes: int
    #: The array of the state that adds up the squared gradients.
    square_sum: str
    #: The number of rows that a step adds while the table grows.
    added_per_step: int


ROW_KINDS = {
    "wide": RowKind(64, "adagrad", 8 + 2 * 4 * 64, "accumulator", 1 << 15),
    "narrow": RowKind(1, "ftrl", 8 + 3 * 4, "square_sum", 1 << 17),
}


class Load(NamedTuple):
    """A table, and the steps that first fill it and then update it."""

    #: The size on all servers together, with the optimizer's state but without the index.
    table_mb: int
    #: A key of `ROW_KINDS`.
    rows: str
    #: "skewed" or "uniform"; or "new" for a table with a row limit that keeps getting new keys.
    keys: str

    @property
    def kind(self) -> RowKind:
        """The kind of the rows."""
        return ROW_KINDS[self.rows]

    @property
    def row_bytes(self) -> int:
        """The size of a row. A table with a row limit also stores the version of each row."""
        return self.kind.nbytes + (8 if self.keys == "new" else 0)

    @property
    def row_count(self) -> int:
        """The number of rows in the full table."""
        return self.table_mb * 10**6 // self.row_bytes

    @property
    def filling_steps(self) -> int:
        """The number of steps that fill the table."""
        return math.ceil(self.row_count / self.kind.added_per_step)

    @property
    def epoch_steps(self) -> int:
        """The number of steps between two validations. It grows with the table, as in real jobs."""
        return 3 * self.filling_steps + 100

    @property
    def share_bytes(self) -> float:
        """One server's part of the table with its index, which has at least two slots of 4 bytes for each row."""
        rows = self.row_count / SERVERS
        return rows * self.row_bytes + 4 * 2.0 ** math.ceil(math.log2(2 * rows))

    def row_numbers(self, step: int) -> NDArray[np.int64]:
        """Return the numbers of the rows that a step updates, each of them once."""
        if step < self.filling_steps:
            first = step * self.kind.added_per_step
            return np.arange(first, min(self.row_count, first + self.kind.added_per_step))
        if self.keys == "new":
            return self.row_count + step * DRAWS + np.arange(DRAWS)
        random = np.random.default_rng(step)
        if self.keys == "uniform":
            return np.unique(random.integers(self.row_count, size=DRAWS))
        power = 1 - ZIPF_EXPONENT
        ranks = ((self.row_count**power - 1) * random.random(DRAWS) + 1) ** (1 / power)
        return np.unique(ranks.astype(np.int64) - 1)

    def keys_of(self, step: int) -> NDArray[np.int64]:
        """Return the keys that a step updates."""
        return _multiply(self.row_numbers(step), _MULTIPLIER)


def row_numbers_of(keys: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the numbers of the rows that have these keys."""
    return _multiply(keys, pow(_MULTIPLIER, -1, 1 << 64))


def _multiply(numbers: NDArray[Any], factor: int) -> NDArray[np.int64]:
    return (numbers.astype(np.uint64) * np.uint64(factor)).view(np.int64)


def record_step(step: int) -> None:
    """Note in the working directory that a step begins."""
    with Path(STEPS_FILE).open("a", encoding="utf-8") as file:
        file.write(f"{step} {time.monotonic()}\n")
