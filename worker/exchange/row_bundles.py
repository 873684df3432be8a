"""Joins the keys of tables with the same width, so that one message and one numpy call serve all of them."""

from __future__ import annotations

import operator
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, compress, pairwise
from typing import Any, NamedTuple

import numpy as np

from paramserver.wire.tensors.embeddings import Keys, Table
from paramserver.wire.tensors.layout import Array
from paramserver.worker.exchange.chunks import block_slices


class Block(NamedTuple):
    """The part of a bundle that fits in one message; see `PullRows.more_tables`."""

    rows: slice
    #: The fields of the message that name its tables.
    tables: dict[str, Any]
    #: The number of the first table's keys in earlier blocks.
    offset: int


class Bundle(NamedTuple):
    """Ascending keys of several tables, one table after the other."""

    dim: int
    #: The number of each table in the layout, by name, in that order.
    tables: dict[str, int]
    #: Where the keys of each table begin, and where the last ones end.
    bounds: list[int]
    keys: Keys

    def select(self, indices: Array) -> Bundle:
        """Return a bundle of the keys at these ascending indices."""
        return Bundle(self.dim, self.tables, indices.searchsorted(self.bounds).tolist(), self.keys.take(indices))

    def split(self, rows: Array) -> dict[str, Array]:
        """Return each table's view of the rows of all keys."""
        return {name: rows[start:stop] for name, (start, stop) in zip(self.tables, pairwise(self.bounds), strict=True)}

    def blocks(self, max_rows: int) -> Iterator[Block]:
        """Yield consecutive blocks of up to `max_rows` keys."""
        numbers, bounds = [*self.tables.values()], self.bounds
        for rows in block_slices(self.keys.size, max_rows):
            first = bisect_right(bounds, rows.start) - 1
            stop = bisect_left(bounds, rows.stop)
            starts = bounds[first + 1 : stop]
            counts = [*map(operator.sub, [*starts[1:], rows.stop], starts)]
            more = [*compress(numbers[first + 1 : stop], counts)]
            tables = {"table": numbers[first], "more_tables": more, "more_counts": [*filter(None, counts)]}
            yield Block(rows, tables, rows.start - bounds[first])


#: A bundle, and a row for each of its keys, shape (n, dim).
BundleRows = tuple[Bundle, Array]


def bundles_of(tables: Mapping[str, Table], keys: Mapping[str, Keys]) -> list[Bundle]:
    """Return a bundle for each width among the tables that `keys` names. `tables` is in the order of the layout."""
    by_width: dict[int, dict[str, int]] = {}
    for number, (name, table) in enumerate(tables.items()):
        if name in keys:
            by_width.setdefault(table.dim, {})[name] = number
    bundles = []
    for dim, numbers in by_width.items():
        parts = [keys[name] for name in numbers]
        bundles.append(Bundle(dim, numbers, [0, *accumulate(map(len, parts))], _concatenate(parts)))
    return bundles


def join_rows(tables: Mapping[str, Table], keys: Mapping[str, Keys], rows: Mapping[str, Array]) -> list[BundleRows]:
    """Return `bundles_of` these keys with their rows, given those of each table."""
    return [(each, _concatenate([rows[name] for name in each.tables])) for each in bundles_of(tables, keys)]


def split_rows(bundles: Sequence[Bundle], rows: Sequence[Array]) -> dict[str, Array]:
    """Return each table's view of the rows of these bundles."""
    return {name: part for each, whole in zip(bundles, rows, strict=True) for name, part in each.split(whole).items()}


def _concatenate(parts: list[Array]) -> Array:
    return parts[0] if len(parts) == 1 else np.concatenate(parts)
