"""A table may grow as long as the server has a little more memory than the table takes."""

from __future__ import annotations

import numpy as np
import pytest

from paramserver.server.partition.embeddings import memory
from paramserver.server.partition.embeddings.rows import EmbeddingTable
from paramserver.server.partition.optimizers import StepInfo, make_optimizer
from paramserver.wire.job.optimizer_section import OptimizerSection
from paramserver.wire.tensors.embeddings import Table

ROWS = 200_000
BATCH_ROWS = 2000
DIM = 32

#: The keys and rows of the full table.
SHARE_BYTES = ROWS * (8 + 4 * DIM)


def grow(monkeypatch: pytest.MonkeyPatch, shares: float) -> tuple[EmbeddingTable, str]:
    """Add rows until the table is full or refused, on a server with this many shares of memory beside its reserve."""
    table = EmbeddingTable("t", Table(DIM), 0, np.dtype(np.float32), make_optimizer(OptimizerSection(name="sgd")))
    limit = memory.RESERVE_BYTES + int(shares * SHARE_BYTES)
    monkeypatch.setattr(memory, "available_bytes", lambda: limit - table.nbytes)
    # The table is small, so check as often for its size as for a large one.
    monkeypatch.setattr(memory, "CHECK_EVERY_BYTES", SHARE_BYTES // 100)
    watcher = memory.TableMemory()
    shortage = watcher.shortage([table])
    while table.count < ROWS and not shortage:
        keys = np.arange(table.count, table.count + BATCH_ROWS)
        table.update(keys, np.zeros((BATCH_ROWS, DIM), np.float32), StepInfo(1, 0.1))
        shortage = watcher.shortage([table])
    return table, shortage


def test_a_table_grows_to_its_full_size_with_1_3_times_its_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    table, shortage = grow(monkeypatch, 1.3)
    assert (table.count, shortage) == (ROWS, "")


@pytest.mark.parametrize("shares", [0.5, 1.0, 1.15])
def test_a_table_that_does_not_fit_is_refused_while_a_snapshot_still_has_room(
    monkeypatch: pytest.MonkeyPatch, shares: float
) -> None:
    table, shortage = grow(monkeypatch, shares)
    assert f"is about to run out of memory: its {table.count:,} table rows" in shortage
    assert shares * ROWS / 1.4 < table.count < ROWS
    # A view and its reader need five bytes for each row, and the buffer of the undo log.
    assert memory.available_bytes() > memory.RESERVE_BYTES + 5 * table.count + table.nbytes / 64
