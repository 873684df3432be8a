"""The rows of one embedding table on one server.

Nothing depends on the order in which keys arrive: a row depends only on its key and its updates, and where order
matters, rows are sorted by key.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from paramserver.server.partition.embeddings.column import GrowingColumn
from paramserver.server.partition.embeddings.index import KeyIndex
from paramserver.server.partition.optimizers import Optimizer, StepInfo
from paramserver.snapshots.parameters import Contents
from paramserver.system.mapped_files import row_blocks
from paramserver.wire.progress import reading
from paramserver.wire.tensors.embeddings import Keys, Table, initial_rows, put_rows
from paramserver.wire.tensors.layout import Array, is_finite

#: Values in a block of rows that is updated at once, so that gradient, θ and state stay in cache.
BLOCK_VALUES = 1 << 15

#: Number of sweeps for old rows per `max_age` versions. A full table also drops 1/`SWEEPS` of its rows.
SWEEPS = 8


@dataclass(frozen=True, slots=True)
class EvictionLimits:
    """Limits beyond which the oldest rows of a table are removed; 0 means no limit."""

    #: Maximum number of rows after an update.
    max_rows: int = 0
    #: Versions without an update after which a row may be removed.
    max_age: int = 0


class EmbeddingTable:
    """Rows by key. A row is stored from its first update on; before that it is computed from its key.

    Args:
        name, table, seed, dtype: determine the initial rows.
        optimizer: updates rows elementwise.
        limits: when rows are removed.

    Source: lazy updates as in torch.optim.SparseAdam, which leave rows without a gradient unchanged.

    Warning: the momentum of such a row does not decay, and weight decay does not shrink it. After a long pause it moves
    by an old velocity.
    """

    def __init__(
        self,
        name: str,
        table: Table,
        seed: int,
        dtype: np.dtype[np.generic],
        optimizer: Optimizer,
        limits: EvictionLimits = EvictionLimits(),
    ) -> None:
        self.name = name
        self.table = table
        self.dtype = dtype
        self._seed = seed
        self._optimizer = optimizer
        self._index = KeyIndex()
        self.count = 0
        #: Number of rows that were removed so far. A row counts each time it is removed.
        self.removed = 0
        self._keys = GrowingColumn(np.dtype(np.int64))
        self._rows = GrowingColumn(dtype, (table.dim,))
        self._state_type = type(optimizer.init(0, dtype))
        self._state = [GrowingColumn(dtype, (table.dim,)) for _ in self._state_type._fields]
        #: Number of arrays in the optimizer's state.
        self.state_arrays = len(self._state)
        #: The version of each row's last update; None if rows are never removed.
        self._touched: GrowingColumn | None = None
        self.change_limits(limits, 0)
        self._block = max(1, BLOCK_VALUES // table.dim)
        self._scratch = np.empty((optimizer.scratch_rows, self._block * table.dim), dtype)

    def change_limits(self, limits: EvictionLimits, version: int) -> None:
        """Remove rows by these limits, from the next update on.

        A table without limits does not record ages, so all of its rows then count as updated at this version.
        """
        self._limits = limits
        self._columns = [self._keys, self._rows, *self._state]
        if limits.max_rows or limits.max_age:
            if self._touched is None:
                self._touched = GrowingColumn(np.dtype(np.int64))
                self._touched.reserve(self.count)
                self._touched.values[: self.count] = version
            self._columns.append(self._touched)
        else:
            self._touched = None
        self._row_bytes = sum(column.values[0].nbytes for column in self._columns)

    @property
    def nbytes(self) -> int:
        """The memory of the rows, with their keys, their state and the index."""
        return self.count * self._row_bytes + self._index.nbytes

    @property
    def is_finite(self) -> bool:
        """Whether no row holds NaN or infinity."""
        rows = self._rows.values[: self.count]
        return all(is_finite(rows[block].reshape(-1)) for block in row_blocks(rows))

    def read(self, keys: Keys) -> Array:
        """Return the current rows of these keys, shape (n, dim)."""
        indices = self._index.find(self._keys.values, keys)
        absent = np.flatnonzero(indices < 0)
        if absent.size == keys.size:
            return self._initial_rows(keys)
        rows = self._rows.gather(indices)
        if absent.size:
            put_rows(rows, absent, self._initial_rows(keys[absent]))
        return rows

    def insert(self, keys: Keys, rows: Array, versions: Array | None = None) -> None:
        """Store rows, shape (n, dim), before the first update. If there are too many, the oldest are evicted.

        A row may be followed by its `dim` values in each array of the optimizer's state.
        `versions`, shape (n,), are those of their last updates in an earlier job, whose last version counts as 0.
        """
        indices = self._find_or_add_rows(keys)
        parts = np.split(rows, rows.shape[1] // self.table.dim, axis=1)
        for column, values in zip([self._rows, *self._state], parts, strict=False):
            column.put(indices, values)
        if self._touched is not None:
            self._touched.values[indices] = 0 if versions is None else np.minimum(versions, 0)
            self._evict(0)

    def update(self, keys: Keys, gradient: Array, info: StepInfo) -> None:
        """Update the rows of these keys, which must be unique.

        `gradient`, shape (n, dim), is overwritten.
        """
        indices = self._find_or_add_rows(keys)
        dim = self.table.dim
        for start in range(0, keys.size, self._block):
            chosen = indices[start : start + self._block]
            block = self._rows.gather(chosen)
            state = [column.gather(chosen) for column in self._state]
            theta = block.reshape(-1)
            flat = self._state_type(*(values.reshape(-1) for values in state))
            gradients = gradient[start : start + chosen.size].reshape(-1)
            self._optimizer.update(theta, gradients, flat, info, self._scratch[:, : chosen.size * dim])
            self._rows.put(chosen, block)
            for column, values in zip(self._state, state, strict=True):
                column.put(chosen, values)
        if self._touched is not None:
            self._touched.values[indices] = info.version
            self._evict(info.version)

    def contents(self) -> Contents:
        """Return views of the whole table, which are valid until the next update."""
        state = dict(zip(self._state_type._fields, self._state, strict=True))
        return Contents(
            self.table,
            self._keys.values[: self.count],
            self._rows.values[: self.count],
            {name: column.values[: self.count] for name, column in state.items()},
            None if self._touched is None else self._touched.values[: self.count],
            self.removed,
        )

    def restore(self, contents: Contents) -> None:
        """Fill the table, which must be empty, with a copy of `contents`."""
        self._reserve(contents.keys.size)
        self._index.reserve(self._keys.values, 0, contents.keys.size)
        self.count = contents.keys.size
        self.removed = contents.removed
        sources = contents.columns
        targets = self.contents().columns
        with reading(contents.nbytes, "restoring a table") as report:
            for block in row_blocks(*sources.values()):
                for name, target in targets.items():
                    target[block] = sources[name][block]
                self._index.add(self._keys.values, block.start, block.stop)
                report(contents.nbytes * block.stop // self.count)

    def _initial_rows(self, keys: Keys) -> Array:
        return initial_rows(self._seed, self.name, self.table, keys, self.dtype)

    def _find_or_add_rows(self, keys: Keys) -> Array:
        """Return the indices of these keys, and add rows for new keys."""
        indices = self._index.find(self._keys.values, keys)
        absent = np.flatnonzero(indices < 0)
        if not absent.size:
            return indices
        start = self.count
        stop = self.count + absent.size
        new = keys[absent]
        self._reserve(stop)
        self._keys.values[start:stop] = new
        self._rows.values[start:stop] = self._initial_rows(new)
        initial_state = self._optimizer.init(absent.size * self.table.dim, self.dtype)
        for column, values in zip(self._state, initial_state, strict=True):
            column.values[start:stop] = values.reshape(-1, self.table.dim)
        self._index.add(self._keys.values, start, stop)
        self.count = stop
        indices[absent] = np.arange(start, stop)
        return indices

    def _reserve(self, rows: int) -> None:
        for column in self._columns:
            column.reserve(rows)

    def _evict(self, version: int) -> None:
        """Remove expired rows, and the oldest rows if the table is too full.

        One update can touch more rows than the table may hold. Among rows of the same age, those that have changed
        least are removed first, and then those with lower keys.

        Since this rebuilds the index, it happens rarely and for many rows. When it happens depends only on the version
        and the number of rows.
        """
        assert self._touched is not None
        max_rows = self._limits.max_rows
        max_age = self._limits.max_age
        is_full = 0 < max_rows < self.count
        is_sweep_due = max_age > 0 and version % math.ceil(max_age / SWEEPS) == 0
        if not is_full and not is_sweep_due:
            return
        touched = self._touched.values[: self.count]
        survivors = np.flatnonzero(touched >= version - max_age) if is_sweep_due else np.arange(self.count)
        if max_rows and survivors.size > max_rows:
            capacity = max_rows - max_rows // SWEEPS
            versions = touched[survivors]
            cutoff_version = np.partition(versions, -capacity)[-capacity]
            newer = survivors[versions > cutoff_version]
            tied = survivors[versions == cutoff_version]
            least_first = np.lexsort((self._keys.values[tied], self._distances_from_initial(tied)))
            survivors = np.sort(np.concatenate([newer, tied[least_first[newer.size - capacity :]]]))
        if survivors.size == self.count:
            return
        for column in self._columns:
            column.keep(survivors)
        self.removed += self.count - int(survivors.size)
        self.count = int(survivors.size)
        self._index.rebuild(self._keys.values, self.count)

    def _distances_from_initial(self, indices: Array) -> Array:
        """Return the L1 distance of each row from its initial value. Removing a row resets it to that value."""
        changes = np.empty(indices.size)
        for start in range(0, indices.size, self._block):
            chosen = indices[start : start + self._block]
            difference = self._rows.gather(chosen).astype(np.float64) - self._initial_rows(self._keys.values[chosen])
            changes[start : start + chosen.size] = np.abs(difference).sum(axis=1)
        return changes
