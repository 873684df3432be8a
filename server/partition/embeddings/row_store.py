"""The columns of one embedding table in memory, their index, and the views that depend on them."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from typing import Protocol
from weakref import ref

import numpy as np

from paramserver.server.partition.embeddings.column import GrowingColumn
from paramserver.server.partition.embeddings.index import KeyIndex, RowIndices
from paramserver.snapshots.parameters import TableVersion
from paramserver.wire.errors import ParamserverError
from paramserver.wire.progress import reading
from paramserver.wire.tensors.embeddings import Keys
from paramserver.wire.tensors.layout import Array

#: Rows that are removed at once, which bounds the temporary memory.
_REMOVAL_BATCH_SIZE = 1 << 16


class View(Protocol):
    """The part of a `CopyOnWriteView` that its `RowStore` uses."""

    closed_by: ParamserverError | None

    def save(self, indices: RowIndices) -> None:
        """Keep the rows at these indices, which are about to change."""

    def close(self, error: ParamserverError) -> None:
        """Free everything, and fail further reads with this error."""


class RowStore:
    """Rows 0 … `count` − 1 in any order. Only the event loop changes them, but any thread may read through a view.

    Invariant: `before_write` is called before a row is overwritten, moved or removed.

    Args:
        columns: by name, as in `Contents.columns`.
    """

    def __init__(self, columns: Mapping[str, GrowingColumn]) -> None:
        self.columns = dict(columns)
        self.keys = columns["keys"]
        self.index = KeyIndex()
        self.count = 0
        #: Number of rows that were removed so far. A row counts each time it is removed.
        self.removed = 0
        #: Rises whenever rows change.
        self.revision = 0
        #: Guards the state of all views, and the address of each column. A reader holds it for one block, and never
        #: while it waits for a disk. Once all views have saved a row, it can be changed without the lock.
        self.lock = threading.Lock()
        self._views: list[ref[View]] = []

    def add_view(self, view: View) -> None:
        """Tell a view about all writes for as long as it exists."""
        self._views = [*(each for each in self._views if each() is not None), ref(view)]

    @property
    def has_open_views(self) -> bool:
        """Whether any view can still be read."""
        return any((view := reference()) is not None and view.closed_by is None for reference in self._views)

    def before_write(self, indices: RowIndices) -> None:
        """Let the views save the rows at these unique indices."""
        self.revision += 1
        for reference in self._views:
            if (view := reference()) is not None:
                view.save(indices)

    def find(self, keys: Keys) -> tuple[RowIndices, RowIndices]:
        """Return the index of every key, and where the absent keys are; see `KeyIndex.find`."""
        return self.index.find(self.keys.values, keys)

    def append(self, rows: Mapping[str, Array]) -> None:
        """Add rows with new keys, given by column. The caller must fill any column that it leaves out."""
        start = self.count
        stop = start + len(rows["keys"])
        self._reserve(stop)
        for name, values in rows.items():
            self.columns[name].values[start:stop] = values
        self.index.add(self.keys.values, start, stop)
        self.count = stop

    def _reserve(self, rows: int) -> None:
        for column in self.columns.values():
            if rows > len(column.values):
                # Growing a column while another thread reads it would copy it.
                with self.lock:
                    column.reserve(rows)

    def fill(self, source: TableVersion) -> None:
        """Copy all rows of a table into an empty store, a block at a time."""
        self._reserve(source.count)
        self.index.reserve(self.keys.values, 0, source.count)
        self.removed = source.removed
        with reading(source.nbytes, "restoring a table") as report:
            for block in source.sorted_blocks():
                self.append({name: block.columns[name] for name in self.columns})
                report(source.nbytes * self.count // source.count)

    def keep_only(self, is_kept: Array) -> None:
        """Remove the rows that a mask, shape (count,), does not mark.

        The last rows fill the gaps. Keeping the order would move nearly every row, and views would save them all.
        """
        count = int(np.count_nonzero(is_kept))
        if count == self.count:
            return
        searched = 0
        gaps = np.empty(0, np.int64)
        for start in range(count, self.count, _REMOVAL_BATCH_SIZE):
            last = np.arange(start, min(start + _REMOVAL_BATCH_SIZE, self.count))
            moved = last[is_kept[last]]
            while gaps.size < moved.size:
                stop = min(searched + _REMOVAL_BATCH_SIZE, count)
                gaps = np.concatenate([gaps, searched + np.flatnonzero(~is_kept[searched:stop])])
                searched = stop
            targets, gaps = np.split(gaps, [moved.size])
            self.before_write(np.concatenate([targets, last]))
            for column in self.columns.values():
                column.values[targets] = column.gather(moved)
        self.removed += self.count - count
        self.count = count
        self.index.rebuild(self.keys.values, count)

    def close(self, error: ParamserverError) -> None:
        """Free the memory now, although errors or readers may still refer to the store. Its views fail from now on."""
        for reference in self._views:
            if (view := reference()) is not None:
                view.close(error)
        for column in self.columns.values():
            column.clear()
        self.index = KeyIndex()
