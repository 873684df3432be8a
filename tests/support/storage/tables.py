"""Reads embedding tables into arrays that a test can compare."""

from __future__ import annotations

import numpy as np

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
