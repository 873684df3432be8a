"""The rows of one table that have had a gradient in the open round; see `optimizers.rounds`.

A push recomputes only its own rows, and the last push of a round recomputes all of them. So the other rows catch up
late with a change of the round's scale, which unequal samples and `clip_norm` can cause.
"""

from __future__ import annotations

import numpy as np

from paramserver.server.partition.embeddings.column import GrowingColumn
from paramserver.server.partition.embeddings.row_store import RowStore
from paramserver.server.partition.embeddings.rows import EmbeddingTable
from paramserver.server.partition.optimizers import StepInfo
from paramserver.snapshots.parameters import ROUND_ARRAYS, STATE_PREFIX, Contents, TableVersion
from paramserver.wire.tensors.embeddings import Keys, put_rows
from paramserver.wire.tensors.layout import Array

_TOTAL = STATE_PREFIX + ROUND_ARRAYS[1]


class RoundRows:
    """For each of these rows: its values at the beginning of the round, and the total of its gradients since."""

    def __init__(self, table: EmbeddingTable) -> None:
        self._table = table
        self._bases, self._totals = (GrowingColumn(table.dtype, (table.table.dim,)) for _ in range(2))
        self._store = RowStore({"keys": GrowingColumn(np.dtype(np.int64)), "rows": self._bases, _TOTAL: self._totals})

    def totals(self, keys: Keys | None = None) -> Array:
        """Return a copy of the totals of these keys, or of all rows, shape (n, dim)."""
        if keys is None:
            return self._totals.values[: self._store.count].copy()
        indices, absent = self._store.find(keys)
        totals = self._totals.gather(indices)
        totals[absent] = 0
        return totals

    def update(self, keys: Keys, gradient: Array, info: StepInfo) -> None:
        """Like `EmbeddingTable.update`, for a part of a step. `gradient` includes the part's weight."""
        part = info.part
        assert part is not None
        store, table = self._store, self._table
        in_table = table.prepare_update(keys, info.version)
        indices, absent = store.find(keys)
        # Most rows are new in their round, so only the others are read from it.
        repeats = np.flatnonzero(indices >= 0)
        bases = table.rows_at(in_table)
        if repeats.size:
            earlier = indices[repeats]
            totals = self._totals.gather(earlier) + gradient.take(repeats, axis=0)
            self._totals.put(earlier, totals)
            put_rows(gradient, repeats, totals)
            put_rows(bases, repeats, self._bases.gather(earlier))
        new = absent if repeats.size else slice(None)
        store.append({"keys": keys[new], "rows": bases[new], _TOTAL: gradient[new]})
        if part.is_last:
            keys, bases, gradient = (column.values[: store.count] for column in store.columns.values())
            gradient *= part.scale
            table.update(keys, gradient, info, bases)
            store.count = 0
            store.index.rebuild(store.keys.values, 0)
        else:
            gradient *= part.scale
            table.update_provisionally(in_table, gradient, info, bases)

    def contents(self) -> Contents:
        """Return a copy for a snapshot."""
        store = self._store
        by_key = np.argsort(store.keys.values[: store.count])
        return Contents.from_columns(
            self._table.table, {name: each.gather(by_key) for name, each in store.columns.items()}
        )

    def restore(self, source: TableVersion) -> None:
        """Continue the round of a snapshot."""
        for block in source.sorted_blocks():
            self._store.append(block.columns)
