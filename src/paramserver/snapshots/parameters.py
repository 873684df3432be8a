"""Copies of one server's parameters, as a snapshot holds them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from paramserver.wire.tensors.embeddings import Keys, Table, TableRows
from paramserver.wire.tensors.layout import Array, Layout


@dataclass(frozen=True, slots=True)
class Contents:
    """A copy of a table: keys in any order, and for each its row, its state and the version of its last update."""

    table: Table
    keys: Keys
    rows: Array
    #: The optimizer's state by name, each of the shape of `rows`.
    state: Mapping[str, Array]
    #: int64; None if rows are never removed.
    touched: Array | None
    #: Number of rows that were removed so far.
    removed: int = 0

    def in_order(self) -> TableRows:
        """Return the rows sorted by key."""
        return TableRows(self.keys, self.rows, self.touched).in_order()


class Frozen(NamedTuple):
    """This server's part of θ and of its tables at one version. It is never modified."""

    #: For the best θ, the version that was validated. In modes async and ssp, θ may be a few updates newer.
    version: int
    theta: Array
    #: The embedding tables by name, in the order of the layout.
    tables: Mapping[str, Contents]

    def copy(self) -> Frozen:
        """Return a copy that shares no memory with this one."""
        tables = {
            name: replace(contents, keys=contents.keys.copy(), rows=contents.rows.copy())
            for name, contents in self.tables.items()
        }
        return Frozen(self.version, self.theta.copy(), tables)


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


def theta_by_name(layout: Layout, theta: Array, tables: Mapping[str, Contents]) -> dict[str, Array]:
    """Return θ by tensor name. The rows of a table are sorted by key."""
    tensors = layout.views(theta)
    for name, contents in tables.items():
        tensors |= contents.in_order().tensors(name)
    return tensors
