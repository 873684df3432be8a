"""The real `CopyOnWriteView`, observed, with sizes that let a table of a few rows behave like a large one."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from typing import Any

from paramserver.server.partition.embeddings import copy_on_write, undo_log
from paramserver.server.partition.embeddings.copy_on_write import CopyOnWriteView
from paramserver.server.partition.embeddings.index import RowIndices
from paramserver.snapshots.parameters import Contents
from paramserver.wire.errors import StateError
from paramserver.wire.tensors.embeddings import Keys, TableRows
from paramserver.wire.tensors.layout import Array, StreamedTensor
from tests.simulation.loop import Process
from tests.simulation.table import Rows

#: (module, name, value): a view has up to three ranges of keys and three sorted parts, and its log has several runs.
LARGE_VIEWS = (
    (copy_on_write, "BLOCK_BYTES", 32),
    (copy_on_write, "MAX_RANGES", 3),
    (copy_on_write, "_MIN_PART_ROWS", 2),
    (copy_on_write, "_SORTED_PARTS", 3),
    (undo_log, "MAX_RUNS", 6),
    (undo_log, "MIN_RUN_BYTES", 0),
    (undo_log, "is_large", lambda _: True),
)


class ObservedView(CopyOnWriteView):
    """Counts situations, and checks the rows that are looked up by key. The oracle checks all other reads."""

    #: Those of `Situations`.
    counts: Counter[str]
    #: The violations found so far.
    broken: list[str]

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._expected = Rows.in_memory(self._rows).by_key
        #: Who has begun to read last.
        self._reader = ""

    def streamed_columns(self) -> dict[str, StreamedTensor]:
        self._reader = "a snapshot"
        return super().streamed_columns()

    def sorted_blocks(self, with_state: bool = True) -> Iterator[Contents]:
        self._reader = "a client"
        return super().sorted_blocks(with_state)

    def _read_range(self, number: int, indices: RowIndices, names: Collection[str]) -> dict[str, Array]:
        try:
            block = super()._read_range(number, indices, names)
        except StateError as error:
            # No fault damages old rows or takes their memory away.
            self.broken.append(str(error))
            raise
        assert Process.current is not None
        # Only the oracle and a job that is being loaded read in the event loop.
        if Process.current.threads.is_in_thread and self._log is not None:
            self._count_read(number, indices)
        return block

    def _count_read(self, number: int, indices: RowIndices) -> None:
        assert self._log is not None
        counts = self.counts
        has_changed = self._log.in_range(number, {"keys"})["keys"].after(self._bounds[:0]).size > 0
        counts[f"{self._reader} reads rows that have changed since"] += has_changed
        counts["rows change after a reader has sorted them"] += bool(self._is_saved[indices].any())
        counts["a view is read after an eviction"] += self._rows.removed > self.removed
        for run in self._log._runs:
            if run.cuts[number] < run.cuts[number + 1]:
                is_in_file = isinstance(run.columns["keys"], undo_log.Extent)
                counts["old rows are read from the undo file"] += is_in_file
                counts["old rows are read that the disk had no room for"] += not is_in_file

    def stored_rows(self, keys: Keys) -> TableRows:
        stored = super().stored_rows(keys)
        found = [*zip(stored.keys.tolist(), stored.rows.ravel().tolist(), strict=True)]
        expected = [(key, self._expected[key].value) for key in sorted(keys.tolist()) if key in self._expected]
        if found != expected:
            self.broken.append(f"an earlier version of the table has the rows {found}, but it had {expected}")
        return stored
