"""The memory that a server's tables may take: their own size, and as much again for one copy.

A snapshot needs that copy, and so does a job that continues while its previous tables are still in memory.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Mapping

from paramserver.server.partition.embeddings.column import private_array
from paramserver.snapshots.parameters import Contents
from paramserver.system.linux.malloc import release_free_memory
from paramserver.system.mapped_files import is_large, row_blocks
from paramserver.system.memory import available_bytes
from paramserver.wire.errors import JobError
from paramserver.wire.progress import reading
from paramserver.wire.tensors.layout import Array

#: Memory that stays free for messages and for writing files.
RESERVE_BYTES = 64_000_000

#: The hash index takes up to this much more for each row when it doubles.
INDEX_GROWTH_BYTES = 16

#: The free memory is looked up whenever the tables have grown by this much.
CHECK_EVERY_BYTES = 4_000_000

ADVICE = (
    "Continue on more servers: use `paramserver backup` and `paramserver restore --servers N`, or raise --servers if "
    "`train` starts the servers. You can also limit the tables with server.table_max_rows. To keep the job's progress, "
    "set the limit with `paramserver set`; see docs/large-data.md#large-models"
)


class TableMemory:
    """Watches the memory while the tables of one server grow, and copies them if there is room."""

    def __init__(self) -> None:
        #: The number of rows at the last check; None before the first.
        self._checked_rows: int | None = None
        #: The arrays of the last copy, for as long as they exist.
        self._copied: list[weakref.ref[Array]] = []

    def shortage(self, rows: int, nbytes: int) -> str:
        """Return why tables of this size may not grow any further; empty if they may."""
        if self._checked_rows is None or rows < self._checked_rows:
            self._checked_rows = rows
        # Count the new rows, because the size also jumps whenever the index doubles.
        growth = (rows - self._checked_rows) * nbytes // max(1, rows)
        if growth < CHECK_EVERY_BYTES:
            return ""
        self._checked_rows = rows
        # The next update may add as much again, and its gradients take about twice that while they are summed.
        needed = nbytes + INDEX_GROWTH_BYTES * rows + 3 * growth + RESERVE_BYTES
        if self._free_bytes() >= needed:
            return ""
        _free_garbage()
        if (free := self._free_bytes()) >= needed:
            return ""
        return (
            f"is about to run out of memory: its {rows:,} table rows take {nbytes / 1e6:,.0f} MB, and it needs "
            f"another {needed / 1e6:,.0f} MB for a copy and for messages, but only {free / 1e6:,.0f} MB are free. "
            f"{ADVICE}"
        )

    def _free_bytes(self) -> int:
        """Return the memory that is free once the last copy is gone."""
        arrays = [reference() for reference in self._copied]
        return available_bytes() + sum(array.nbytes for array in arrays if array is not None)

    def copy(self, tables: Mapping[str, Contents]) -> dict[str, Contents] | None:
        """Return copies of tables in memory; None if there is no room for them."""
        total_bytes = sum(contents.nbytes for contents in tables.values())
        done_bytes = 0
        next_check_bytes = 0
        copies = {}
        with reading(total_bytes, "copying the tables") as report:
            for name, contents in tables.items():
                columns = {key: private_array(values.shape, values.dtype) for key, values in contents.columns.items()}
                copies[name] = Contents.from_columns(contents.table, columns, contents.removed)
                for block in row_blocks(*columns.values()):
                    # Check again and again, because other servers on this machine make their copies at the same time.
                    if is_large(total_bytes) and done_bytes >= next_check_bytes:
                        if available_bytes() < total_bytes - done_bytes + RESERVE_BYTES:
                            return None
                        next_check_bytes = done_bytes + RESERVE_BYTES // 4
                    for key, values in contents.columns.items():
                        columns[key][block] = values[block]
                        done_bytes += values[block].nbytes
                    report(done_bytes)
        self._copied = [weakref.ref(values) for contents in copies.values() for values in contents.columns.values()]
        return copies


def check_room(tables: Mapping[str, Contents]) -> None:
    """Check that saved tables fit in this server's memory.

    Raises:
        JobError: if they do not.
    """
    rows = sum(contents.keys.size for contents in tables.values())
    nbytes = sum(contents.nbytes for contents in tables.values())
    needed = nbytes + INDEX_GROWTH_BYTES * rows
    if not is_large(nbytes) or available_bytes() >= needed:
        return
    _free_garbage()
    if (free := available_bytes()) < needed:
        raise JobError(
            f"the server cannot restore the job: its {rows:,} table rows need {needed / 1e6:,.0f} MB of memory, "
            f"but only {free / 1e6:,.0f} MB are free. Give it more memory, or use more servers with `paramserver "
            "restore --servers N`; see docs/operating.md#change-the-number-of-servers"
        )


def _free_garbage() -> None:
    gc.collect()
    release_free_memory()
