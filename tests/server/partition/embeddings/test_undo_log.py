"""A full or damaged disk never gives a view wrong rows, and never harms the table."""

from __future__ import annotations

import os
import resource
from pathlib import Path

import pytest

from paramserver.server.partition.embeddings import undo_log
from paramserver.server.partition.embeddings.undo_log import UndoFile
from paramserver.wire.errors import StateError
from tests.support.storage.file_size_limit import full
from tests.support.storage.small_files import treat_all_as_large
from tests.support.workloads.modelled_table import ModelledTable, rows_in


@pytest.fixture
def model(monkeypatch: pytest.MonkeyPatch) -> ModelledTable:
    treat_all_as_large(monkeypatch)
    monkeypatch.setattr(undo_log, "MIN_RUN_BYTES", 200)
    monkeypatch.setattr(undo_log, "warn_once", lambda *_: None)
    filled = ModelledTable()
    filled.update(1000)
    return filled


@pytest.mark.parametrize("free_bytes", [0, 1001, 5000])
def test_rows_stay_in_memory_until_the_disk_has_room_again(
    model: ModelledTable, free_bytes: int, tmp_path: Path
) -> None:
    expected = dict(model.rows)
    file = UndoFile(tmp_path, 1, 0)
    view = model.table.view(file)
    with full(free_bytes):
        model.update(400)
        read = rows_in(view)
    assert read == expected
    assert file._size <= free_bytes
    model.update(400)
    assert file._size > free_bytes
    assert rows_in(view) == expected


def test_rows_stay_in_memory_while_the_process_can_open_no_file(model: ModelledTable, tmp_path: Path) -> None:
    expected = dict(model.rows)
    view = model.table.view(UndoFile(tmp_path, 1, 0))
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
    try:
        model.update(400)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert rows_in(view) == expected


def test_without_disk_and_memory_only_the_view_fails(model: ModelledTable, tmp_path: Path) -> None:
    view = model.table.view(UndoFile(tmp_path, 1, min_free_bytes=1 << 60))
    with full(0):
        model.update(400)
    with pytest.raises(StateError, match="do not fit in memory either"):
        rows_in(view)
    undisturbed = ModelledTable()
    undisturbed.update(1000)
    undisturbed.update(400)
    assert rows_in(model.table.view(UndoFile(tmp_path, 1, 0))) == undisturbed.rows


def test_a_damaged_file_is_noticed(model: ModelledTable, tmp_path: Path) -> None:
    file = UndoFile(tmp_path, 1, 0)
    view = model.table.view(file)
    model.update(400)
    os.pwrite(file._file._file.fileno(), b"damage", 0)
    with pytest.raises(StateError, match="are damaged"):
        rows_in(view)


def test_many_tables_share_one_file(model: ModelledTable, tmp_path: Path) -> None:
    file = UndoFile(tmp_path, 1, 0)
    models = [model, *map(ModelledTable, range(1, 10))]
    versions = []
    for each in models:
        each.update(100)
        versions.append((each.table.view(file), dict(each.rows)))
    for each in models * 3:
        each.update(200)
    assert all(rows_in(view) == expected for view, expected in versions)
