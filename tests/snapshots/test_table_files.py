"""Tables pass through files in blocks, and lose no row."""

from __future__ import annotations

import tracemalloc
from pathlib import Path

import numpy as np
import pytest

from paramserver.snapshots.files import read_snapshot
from paramserver.snapshots.parameters import Contents, Frozen, as_contents
from paramserver.snapshots.repartition import repartition
from paramserver.snapshots.snapshot import theta_of
from paramserver.snapshots.table_files import TableWriter, merged_blocks, whole_theta
from paramserver.system.file_writer import ScratchFile
from paramserver.system.mapped_files import is_mapped
from paramserver.wire.tensors.embeddings import Table
from paramserver.wire.tensors.layout import Layout, theta_sha256
from tests.support.storage.continuation import beginning, job_of, outcome, trained
from tests.support.storage.small_files import treat_all_as_large
from tests.support.storage.state_directory import opened


def table_of(keys: np.ndarray, dim: int = 2) -> Contents:
    """Return a table whose every value follows from its key."""
    rows = np.repeat(keys[:, None].astype(np.float32), dim, axis=1)
    return Contents(Table(dim), keys, rows, {"sum": -rows}, 2 * keys)


def on_disk(table: Contents, folder: Path) -> Contents:
    with ScratchFile(folder) as file:
        writer = TableWriter(file, table, table.count)
        writer.append(table)
        return writer.finish(table.removed)


@pytest.mark.parametrize("sizes", [(0,), (0, 0), (50,), (1, 0, 300), (100, 100, 100, 7)])
def test_merged_parts_have_every_row_once_and_in_order(
    sizes: tuple[int, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    treat_all_as_large(monkeypatch)
    keys = np.random.default_rng(0).permutation(sum(sizes)) - 100
    first, *others = (table_of(np.sort(part)) for part in np.split(keys, np.cumsum(sizes)[:-1]))
    blocks = list(merged_blocks([first, *(on_disk(part, tmp_path) for part in others)]))
    for name, expected in table_of(np.sort(keys)).columns.items():
        assert [row.tolist() for block in blocks for row in block.columns[name]] == expected.tolist()
    assert not list(tmp_path.iterdir())


def test_gathering_large_parts_takes_only_a_few_blocks_of_memory(tmp_path: Path) -> None:
    keys = np.random.default_rng(0).permutation(100_000)
    parts = [on_disk(table_of(np.sort(part), dim=256), tmp_path) for part in np.split(keys, 2)]
    frozen = [Frozen(1, np.empty(0, np.float32), {"t": part}) for part in parts]
    tracemalloc.start()
    try:
        theta = whole_theta(Layout([], "float32"), frozen, tmp_path / "theta.safetensors")
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 0.4 * theta["t.rows"].nbytes
    assert is_mapped(theta["t.rows"])
    assert (theta["t.rows"][:, -1] == np.arange(100_000)).all()


def test_a_job_continues_with_the_same_bits_from_mapped_and_divided_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    snapshot = trained(beginning(job_of("tables", 4)))
    treat_all_as_large(monkeypatch)
    with opened(tmp_path / "state") as directory:
        mapped, _ = read_snapshot(directory.snapshots.save(snapshot).file)
    assert mapped is not None
    assert mapped.parameters is not None
    assert all(is_mapped(as_contents(table).rows) for table in mapped.parameters.tables.values())
    divided = repartition(repartition([mapped], 4, tmp_path), 5, tmp_path)
    assert theta_sha256(theta_of(divided, best=False)) == snapshot.theta_sha256
    assert outcome(repartition(divided, 1, tmp_path)[0]) == outcome(snapshot)


def test_many_small_tables_together_stay_on_disk(tmp_path: Path) -> None:
    tables = {f"t{number}": table_of(np.arange(2000), dim=256) for number in range(10)}
    theta = whole_theta(Layout([], "float32"), [Frozen(1, np.empty(0, np.float32), tables)], tmp_path / "t.safetensors")
    assert all(map(is_mapped, theta.values()))
