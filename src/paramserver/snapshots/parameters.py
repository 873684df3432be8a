"""Copies of one server's parameters, as a snapshot holds them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, Self

import numpy as np

from paramserver.system.mapped_files import row_blocks
from paramserver.wire.tensors.embeddings import Keys, Table, TableRows, is_ascending
from paramserver.wire.tensors.layout import Array, Layout

_STATE = "state/"


@dataclass(frozen=True, slots=True)
class Contents:
    """A table's keys, and for each its row, its state and the version of its last update.

    In memory, the keys have any order. In a file they are sorted, so that no reader needs memory for all of them.
    """

    table: Table
    keys: Keys
    rows: Array
    #: The optimizer's state by name, each of the shape of `rows`.
    state: Mapping[str, Array]
    #: int64; None if rows are never removed.
    touched: Array | None
    #: Number of rows that were removed so far.
    removed: int = 0

    @classmethod
    def from_columns(cls, table: Table, columns: Mapping[str, Array], removed: int = 0) -> Self:
        """Return the contents that have these `columns`."""
        state = {name.removeprefix(_STATE): values for name, values in columns.items() if name.startswith(_STATE)}
        return cls(table, columns["keys"], columns["rows"], state, columns.get("touched"), removed)

    @property
    def columns(self) -> dict[str, Array]:
        """The arrays that have an entry for each key, by name."""
        touched = {} if self.touched is None else {"touched": self.touched}
        state = {_STATE + name: values for name, values in self.state.items()}
        return {"keys": self.keys, **touched, "rows": self.rows, **state}

    @property
    def nbytes(self) -> int:
        """The size of all columns."""
        return sum(values.nbytes for values in self.columns.values())

    def select(self, places: slice | Array) -> Contents:
        """Return some of the rows."""
        columns = {name: values[places] for name, values in self.columns.items()}
        return Contents.from_columns(self.table, columns, self.removed)

    def order(self) -> Array | None:
        """Return the indices that sort the rows by key, 8 bytes for each; None if they are sorted already."""
        return None if is_ascending(self.keys) else np.argsort(self.keys)

    def by_key(self) -> Contents:
        """Return the rows sorted by key; the same object if they are sorted already."""
        order = self.order()
        return self if order is None else self.select(order)

    def sorted_blocks(self, rows: int = 0) -> Iterator[Contents]:
        """Return the rows sorted by key, in blocks; for `rows` see `row_blocks`. The call itself does the sorting."""
        order = self.order()
        blocks = row_blocks(*self.columns.values(), rows=rows)
        return (self.select(block if order is None else order[block]) for block in blocks)

    def as_rows(self) -> TableRows:
        """Return the rows without the optimizer's state."""
        return TableRows(self.keys, self.rows, self.touched)


class Frozen(NamedTuple):
    """This server's part of θ and of its tables at one version. It is never modified."""

    #: For the best θ, the version that was validated. In modes async and ssp, θ may be a few updates newer.
    version: int
    theta: Array
    #: The embedding tables by name, in the order of the layout.
    tables: Mapping[str, Contents]


@dataclass(frozen=True, slots=True)
class Parameters:
    """θ and the optimizer's state, all flat vectors. Most have the dtype and size of the layout."""

    layout: Layout
    theta: Array
    optimizer_state: Mapping[str, Array]
    #: The embedding tables by name, in the order of the layout.
    tables: Mapping[str, Contents] = field(default_factory=dict)
    best: Frozen | None = None
    #: The best θ before an extra validation of the last θ replaced it. A longer job restores it.
    former_best: Frozen | None = None
    #: Number of updates in the earlier jobs whose state the optimizer has taken over.
    earlier_updates: int = 0

    @property
    def nbytes(self) -> int:
        """The size of all arrays."""
        copies = [each for each in (self, self.best, self.former_best) if each is not None]
        dense = [*self.optimizer_state.values(), *(each.theta for each in copies)]
        tables = [contents for each in copies for contents in each.tables.values()]
        return sum(values.nbytes for values in dense) + sum(contents.nbytes for contents in tables)
