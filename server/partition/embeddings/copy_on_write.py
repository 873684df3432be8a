"""Keeps one version of a table readable while training continues, without a copy of the table."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from functools import partial

import numpy as np

from paramserver.server.partition.embeddings.column import private_array
from paramserver.server.partition.embeddings.index import RowIndices
from paramserver.server.partition.embeddings.row_store import RowStore
from paramserver.server.partition.embeddings.undo_log import UndoFile, UndoLog, cuts_of
from paramserver.snapshots.parameters import BlockReader, TableVersion
from paramserver.system.mapped_files import BLOCK_BYTES
from paramserver.wire.errors import ParamserverError, StateError, Unreachable
from paramserver.wire.tensors.embeddings import Keys, Table, TableRows, concatenate_table_rows, is_ascending
from paramserver.wire.tensors.layout import Array
from paramserver.wire.tensors.tensor_file import TensorSpec

#: A reader gets one block for each range of keys. Every range costs a read in each run of the undo log.
MAX_RANGES = 256

#: Keys that are sampled for each range. The sizes of the ranges then differ by about a quarter.
_SAMPLES_PER_RANGE = 16

#: The keys are sorted in this many parts. Sorting all at once would take as much memory as a table of short rows.
_SORTED_PARTS = 32

#: The smallest of these parts.
_MIN_PART_ROWS = 1 << 14


class CopyOnWriteView(TableVersion):
    """A table as it was when the view was made. Snapshots, readers of θ and the best θ all use one.

    Making a view copies nothing. Before a row first changes, the view saves it in its `UndoLog`. So the version
    consists of the saved rows, and of the table's first `count` rows that were not saved. A reader merges the two, one
    range of keys at a time.

    A view needs a byte of memory for each row and the buffer of its log, and a reader needs four more bytes for each
    row. The log on disk can grow to the size of the table. All of that is freed by `release`, or with the view itself.

    Only the event loop may make a view or call `stored_rows`. Any thread may read its blocks.

    Args:
        names: the columns that the view has.
        file: holds the runs of the log.
        is_shared: if true, the view stays open until it is garbage-collected, and `release` does nothing.
    """

    def __init__(self, table: Table, rows: RowStore, names: Collection[str], file: UndoFile, is_shared: bool) -> None:
        self.table = table
        self.removed = rows.removed
        self._count = rows.count
        self._rows = rows
        self.revision = rows.revision
        self._columns = {name: rows.columns[name] for name in names}
        self._specs = {name: TensorSpec(each.dtype, (rows.count, *each.shape)) for name, each in self._columns.items()}
        self._is_shared = is_shared
        self._bounds = self._choose_bounds()
        self._is_saved = private_array((rows.count,), np.dtype(bool))
        #: None once the view is closed.
        self._log: UndoLog | None = UndoLog(self._specs, self._bounds, file)
        #: Why the view is closed; None while it is open.
        self.closed_by: ParamserverError | None = None
        rows.add_view(self)

    def _choose_bounds(self) -> Keys:
        """Return keys that divide the rows into ranges of similar size."""
        ranges = min(MAX_RANGES, -(-self.nbytes // BLOCK_BYTES))
        if ranges < 2:
            return np.empty(0, np.int64)
        # Sample at random, because rows arrive in sorted batches, and a fixed stride could hit the start of each.
        sample = self._rows.keys.gather(
            np.random.default_rng(0).integers(self._count, size=ranges * _SAMPLES_PER_RANGE)
        )
        return np.unique(np.sort(sample)[_SAMPLES_PER_RANGE::_SAMPLES_PER_RANGE])

    @property
    def specs(self) -> Mapping[str, TensorSpec]:
        """The type and the shape of each column."""
        return self._specs

    def is_current(self, rows: RowStore) -> bool:
        """Return whether this is a view of these rows, and they have not changed since."""
        return rows is self._rows and rows.revision == self.revision

    def save(self, indices: RowIndices) -> None:
        """Keep the rows at these unique indices, which are about to change. If there is no room, close the view."""
        with self._rows.lock:
            if (log := self._log) is None:
                return
            indices = indices[indices < self._count]
            indices = indices[~self._is_saved[indices]]
            log.append(self._columns, indices)
            self._is_saved[indices] = True
            if log.file.fault:
                self._close(StateError(log.file.fault))

    def sort(self) -> BlockReader:
        """Sort the keys of the rows that are still in the table, and return a reader; see `TableVersion.sort`."""
        order = private_array((self._count,), np.dtype(np.int32))
        #: For each range of keys, the pieces of `order` that have its rows.
        pieces: list[list[Array]] = [[order[:0]] for _ in range(self._bounds.size + 1)]
        part_rows = max(_MIN_PART_ROWS, -(-self._count // _SORTED_PARTS))
        sorted_rows = 0
        for start in range(0, self._count, part_rows):
            with self._rows.lock:
                self._open_log()
                indices = start + np.flatnonzero(~self._is_saved[start : start + part_rows])
                keys = self._rows.keys.gather(indices)
            by_key = np.argsort(keys)
            part = order[sorted_rows : sorted_rows + keys.size]
            part[:] = indices[by_key]
            sorted_rows += keys.size
            cuts = cuts_of(keys[by_key], self._bounds).tolist()
            for number, of_range in enumerate(pieces):
                of_range.append(part[cuts[number] : cuts[number + 1]])
        return partial(self._blocks, pieces)

    def _blocks(self, pieces: list[list[Array]], names: Collection[str]) -> Iterator[dict[str, Array]]:
        for number, of_range in enumerate(pieces):
            block = self._read_range(number, np.concatenate(of_range, dtype=np.int64), names)
            if len(next(iter(block.values()))):
                yield block

    def _read_range(self, number: int, indices: RowIndices, names: Collection[str]) -> dict[str, Array]:
        """Return the rows in a range of keys, sorted by key. `indices` has all of them that were not saved."""
        with self._rows.lock:
            saved = self._open_log().in_range(number, {"keys", *names})
            # More rows may have been saved since the keys were sorted.
            indices = indices[~self._is_saved[indices]]
            unchanged = {name: self._columns[name].gather(indices) for name in saved}
        columns = {name: column.after(unchanged.pop(name)) for name, column in saved.items()}
        if is_ascending(columns["keys"]):
            return {name: columns[name] for name in names}
        by_key = np.argsort(columns["keys"])
        return {name: columns[name].take(by_key, axis=0) for name in names}

    def stored_rows(self, keys: Keys) -> TableRows:
        """Return the stored rows for these unique keys, sorted by key; skip keys without a row."""
        with self._rows.lock:
            log = self._open_log()
            indices, _ = self._rows.find(keys)
            is_unchanged = (indices >= 0) & (indices < self._count)
            is_unchanged[is_unchanged] = ~self._is_saved[indices[is_unchanged]]
            unchanged = TableRows(keys[is_unchanged], self._columns["rows"].gather(indices[is_unchanged]))
            return concatenate_table_rows([unchanged, *log.find(keys[~is_unchanged])]).in_order()

    def _open_log(self) -> UndoLog:
        if self._log is None:
            assert self.closed_by is not None
            # A new error each time, because its traceback would keep the reader's memory for as long as the view.
            raise type(self.closed_by)(str(self.closed_by))
        return self._log

    def release(self) -> None:
        """Stop saving rows, and free those that were saved. The view cannot be read afterwards."""
        if not self._is_shared:
            self.close(Unreachable("the server no longer keeps that version of θ"))

    def close(self, error: ParamserverError) -> None:
        """Free everything, and fail further reads with this error."""
        with self._rows.lock:
            log = self._log
            self._close(error)
        # Deleting a large file takes a while, so an update must not wait for it.
        del log

    def _close(self, error: ParamserverError) -> None:
        self.closed_by = self.closed_by or error
        self._log = None
        self._is_saved = np.empty(0, bool)
