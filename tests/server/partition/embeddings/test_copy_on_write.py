"""A view keeps its version of a table, whatever happens to the table."""

from __future__ import annotations

import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from paramserver.server.partition.embeddings import copy_on_write, row_store, undo_log
from paramserver.server.partition.embeddings.eviction import EvictionLimits
from paramserver.server.partition.embeddings.rows import EmbeddingTable
from paramserver.server.partition.embeddings.undo_log import UndoFile
from paramserver.server.partition.optimizers import make_optimizer
from paramserver.snapshots.parameters import TableVersion
from paramserver.wire.errors import Unreachable
from paramserver.wire.job.optimizer_section import OptimizerSection
from paramserver.wire.tensors.embeddings import Table
from tests.support.storage.small_files import treat_all_as_large
from tests.support.workloads.modelled_table import ModelledTable, Rows, rows_in


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    treat_all_as_large(monkeypatch)
    monkeypatch.setattr(copy_on_write, "BLOCK_BYTES", 500)
    monkeypatch.setattr(copy_on_write, "_MIN_PART_ROWS", 10)
    monkeypatch.setattr(undo_log, "MIN_RUN_BYTES", 200)
    monkeypatch.setattr(row_store, "_REMOVAL_BATCH_SIZE", 7)


@pytest.mark.parametrize("seed", range(8))
def test_views_keep_their_rows_through_updates_growth_and_eviction(seed: int, tmp_path: Path) -> None:
    model = ModelledTable(seed)
    rng = model.rng
    views: list[tuple[TableVersion, Rows]] = []
    for _ in range(60):
        if rng.random() < 0.15:
            limits = EvictionLimits(int(rng.choice([0, 150])), int(rng.choice([0, 6])))
            model.table.change_limits(limits, model.version)
        if rng.random() < 0.2:
            views.append((model.table.view(UndoFile(tmp_path, 1, 0)), dict(model.rows)))
        model.update()
        if not views or rng.random() < 0.7:
            continue
        view, expected = views[rng.integers(len(views))]
        read: list[tuple[int, list[float]]] = []
        for block in view.sorted_blocks():
            read += zip(block.keys.tolist(), block.rows.tolist(), strict=True)
            if rng.random() < 0.2:
                model.update()
        assert read == sorted(expected.items())
        keys = model.random_keys()
        stored = view.stored_rows(keys)
        assert stored.keys.tolist() == sorted(expected.keys() & keys.tolist())
        assert stored.rows.tolist() == [expected[key] for key in stored.keys.tolist()]
    assert all(rows_in(view) == expected for view, expected in views)


def test_a_thread_reads_the_old_rows_while_the_table_grows(tmp_path: Path) -> None:
    model = ModelledTable()
    with ThreadPoolExecutor(1) as thread:
        for _ in range(10):
            model.update(1000)
            expected = dict(model.rows)
            reading = thread.submit(rows_in, model.table.view(UndoFile(tmp_path, 1, 0)))
            for _ in range(5):
                model.key_range += 200
                model.update(300)
            assert reading.result() == expected


def test_a_reader_fails_once_its_view_is_released_or_its_table_is_closed(tmp_path: Path) -> None:
    model = ModelledTable()
    model.update(300)
    private = model.table.view(UndoFile(tmp_path, 1, 0))
    shared = model.table.view(UndoFile(tmp_path, 1, 0), is_shared=True)
    blocks = private.sorted_blocks()
    next(blocks)
    private.release()
    shared.release()
    with pytest.raises(Unreachable, match="no longer keeps"):
        next(blocks)
    assert rows_in(shared) == model.rows
    model.table.close()
    with pytest.raises(Unreachable, match="has replaced"):
        rows_in(shared)
    with pytest.raises(Unreachable, match="has replaced"):
        model.update()


def test_the_next_job_takes_over_the_rows_and_keeps_the_best_version(tmp_path: Path) -> None:
    old, new = ModelledTable(), ModelledTable(1)
    old.update(300)
    best = old.table.view(UndoFile(tmp_path, 1, 0), is_shared=True)
    best_rows = dict(old.rows)
    old.update()
    new.table.restore(old.table.view(UndoFile(tmp_path, 1, 0)))
    new.rows = dict(old.rows)
    new.table.reuse_rows_of(old.table)
    assert new.table.source is None
    with pytest.raises(Unreachable):
        old.update()
    old.table.close()
    new.update(300)
    assert rows_in(new.table.view(UndoFile(tmp_path, 1, 0))) == new.rows
    assert rows_in(best) == best_rows


def test_rows_that_have_changed_since_the_view_are_not_taken_over(tmp_path: Path) -> None:
    old, new = ModelledTable(), ModelledTable()
    old.update(300)
    expected = dict(old.rows)
    new.table.restore(old.table.view(UndoFile(tmp_path, 1, 0)))
    old.update()
    new.table.reuse_rows_of(old.table)
    new.table.load()
    assert rows_in(new.table.view(UndoFile(tmp_path, 1, 0))) == expected


def test_unchanged_rows_that_are_stored_in_order_are_copied_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copy_on_write, "BLOCK_BYTES", 1 << 30)
    table = EmbeddingTable("t", Table(256), 0, np.dtype("<f4"), make_optimizer(OptimizerSection(name="sgd"), False))
    rows = np.random.default_rng(0).random((1000, 256), np.float32)
    table.insert(np.arange(1000), rows)
    view = table.view(UndoFile(None, 1, 0))
    tracemalloc.start()
    try:
        (block,) = view.sorted_blocks()
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert np.array_equal(block.rows, rows)
    assert peak_bytes < 1.5 * rows.nbytes
