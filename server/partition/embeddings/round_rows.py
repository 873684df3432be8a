"""The rows of one table that have had a gradient in the open round; see `optimizers.rounds`.

A push recomputes only its own rows. If the round's scale or rate has changed, its last push recomputes all of them. So
the other rows catch up late with such a change, which unequal samples and `clip_norm` can cause.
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
#: The columns of a snapshot. The others only save work.
_STORED = "keys", "rows", _TOTAL


class RoundRows:
    """For each of these rows: its values at the beginning of the round, and the total of its gradients since."""

    def __init__(self, table: EmbeddingTable) -> None:
        self._table = table
        self._bases, self._totals, *self._states = (
            GrowingColumn(table.dtype, (table.table.dim,)) for _ in range(2 + table.state_arrays)
        )
        keys, in_table = (GrowingColumn(np.dtype(np.int64)) for _ in range(2))
        columns = dict(zip(_STORED, (keys, self._bases, self._totals), strict=True))
        # The optimizer's state after each row's latest step. The table gets it when the round ends.
        columns |= {f"next state {number}": column for number, column in enumerate(self._states)}
        self._store = RowStore({**columns, "in table": in_table})
        #: The scale and the learning rate of all rows' latest steps. None if they differ, or are unknown.
        self._scalars: tuple[float, float] | None = None

    def totals(self) -> Array:
        """Return the totals of all rows, shape (n, dim)."""
        return self._totals.values[: self._store.count]

    def totals_of(self, keys: Keys) -> tuple[Array, Array]:
        """Return which of these keys the round has, as indices into them, and a copy of their totals."""
        indices, _ = self._store.find(keys)
        repeats = np.flatnonzero(indices >= 0)
        return repeats, self._totals.gather(indices[repeats])

    def update(self, keys: Keys, gradient: Array, info: StepInfo) -> None:
        """Like `EmbeddingTable.update`, for a part of a step. `gradient` includes the part's weight."""
        part = info.part
        assert part is not None
        store, table = self._store, self._table
        scalars = part.scale, info.learning_rate
        self._scalars = scalars if not store.count or scalars == self._scalars else None
        recomputes_all = part.is_last and self._scalars is None
        in_table = table.prepare_update(keys, info.version)
        indices, absent = store.find(keys)
        known = store.count
        store.append({"keys": keys[absent], "in table": in_table[absent]})
        indices[absent] = np.arange(known, store.count)
        for start in range(0, indices.size, table.block):
            block = slice(start, start + table.block)
            bases, totals = table.rows_at(in_table[block]), gradient[block]
            self._add(indices[block], known, bases, totals)
            if not recomputes_all:
                totals *= part.scale
                states = table.update_provisionally(in_table[block], totals, info, bases)
                for column, state in zip(self._states, states, strict=True):
                    column.put(indices[block], state)
        if part.is_last:
            keys, bases, totals, *states, in_table = (column.values[: store.count] for column in store.columns.values())
            if recomputes_all:
                totals *= part.scale
                table.update(keys, totals, info, bases)
            else:
                table.finish_update(in_table, states, info.version)
            store.count = 0
            store.index.rebuild(store.keys.values, 0)

    def _add(self, indices: Array, known: int, rows: Array, gradient: Array) -> None:
        """Record rows and their gradient, and turn both into the round's bases and totals, in place.

        Earlier pushes have added the rows whose indices are below `known`.
        """
        repeats = np.flatnonzero(indices < known)
        if repeats.size:
            earlier = indices[repeats]
            put_rows(gradient, repeats, self._totals.gather(earlier) + gradient.take(repeats, axis=0))
            put_rows(rows, repeats, self._bases.gather(earlier))
        self._bases.put(indices, rows)
        self._totals.put(indices, gradient)

    def contents(self) -> Contents:
        """Return a copy for a snapshot."""
        store = self._store
        by_key = np.argsort(store.keys.values[: store.count])
        return Contents.from_columns(self._table.table, {name: store.columns[name].gather(by_key) for name in _STORED})

    def restore(self, source: TableVersion) -> None:
        """Continue the round of a snapshot."""
        for block in source.sorted_blocks():
            self._store.append(block.columns)
