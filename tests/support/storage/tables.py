"""Reads embedding tables into arrays that a test can compare."""

from __future__ import annotations

from itertools import accumulate

import numpy as np

from paramserver.server.partition.embeddings.row_sums import RowChunk
from paramserver.server.partition.embeddings.tablestore import TableStore
from paramserver.snapshots.parameters import Contents, TableVersion


def contents_of(table: TableVersion) -> Contents:
    """Return a copy of all rows, sorted by key."""
    blocks = [block.columns for block in table.sorted_blocks()]
    columns = {
        name: np.concatenate([np.empty((0, *spec.shape[1:]), spec.dtype), *(block[name] for block in blocks)])
        for name, spec in table.specs.items()
    }
    return Contents.from_columns(table.table, columns, table.removed)


def current_contents(tables: TableStore) -> dict[str, Contents]:
    """Return copies of a server's tables by name."""
    return {name: contents_of(view) for name, view in tables.views(None).items()}


def chunk_of(rows):
    """Return the chunk with these keys and values, by the number of their table."""
    keys, values = zip(*rows.values(), strict=True)
    bounds = [0, *accumulate(map(len, keys))]
    ranges = dict(zip(rows, map(slice, bounds, bounds[1:]), strict=True))
    return RowChunk(ranges, np.concatenate(keys), np.concatenate(values))


def rows_in(chunks):
    """Return (table, key, values) for each row of these chunks."""
    return [
        (number, key, row)
        for tables, keys, values in chunks
        for number, part in tables.items()
        for key, row in zip(keys[part].tolist(), values[part].tolist(), strict=True)
    ]
