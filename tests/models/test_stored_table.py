"""A table of a trained model returns the right rows, and keeps a limited part of its file in memory."""

from __future__ import annotations

import sys
import tracemalloc
from pathlib import Path

import numpy as np
import psutil
import pytest

from paramserver.models.embeddings import StoredTable
from paramserver.system import mapped_files
from paramserver.system.memory import resident_file_bytes
from paramserver.wire.tensors.embeddings import Keys, Table, initial_rows

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="reads the resident size of a mapping")

COUNT = 100_003
EXTREMES = np.array([-(2**63), -1, 0, 2**63 - 1])
STORED_KEYS = {
    "empty": np.empty(0, np.int64),
    "one": np.array([7]),
    "extremes": EXTREMES,
    "without gaps": np.arange(-5, COUNT),
    "one gap": np.delete(np.arange(COUNT), 1),
    "53 bits": np.unique(np.random.default_rng(0).integers(2**53, size=COUNT)),
}
#: Each row of the mapped table fills a page.
MAPPED_ROWS, MAPPED_DIM = 8192, 1024
MAPPED_BYTES = MAPPED_ROWS * MAPPED_DIM * 4


@pytest.mark.parametrize("stored", STORED_KEYS.values(), ids=STORED_KEYS)
@pytest.mark.parametrize("count", [0, 3, 400])
@pytest.mark.parametrize("memory", [0, 2])
def test_a_key_gets_its_stored_row_or_else_its_initial_row(stored: Keys, count: int, memory: int) -> None:
    rng = np.random.default_rng(1)
    rows = rng.random((stored.size, 3 + memory), np.float32)
    table = StoredTable("t", Table(3, 0.5), 9, stored, rows)
    by_key = dict(zip(stored.tolist(), rows[:, :3], strict=True))
    known = np.concatenate([stored[:2], stored[-2:], rng.choice(stored, count)]) if stored.size else stored
    for keys in known, np.concatenate([known - 1, EXTREMES, known, known + 1]):
        initial = initial_rows(9, "t", Table(3, 0.5), keys, rows.dtype)
        expected = [by_key.get(key, row) for key, row in zip(keys.tolist(), initial, strict=True)]
        assert table[keys].tobytes() == np.array(expected, np.float32).tobytes()
        assert table[keys].flags.c_contiguous


@pytest.mark.parametrize("layout", ["unaligned", "strided"])
def test_a_lookup_does_not_copy_the_table(layout: str) -> None:
    unaligned = np.frombuffer(bytes(COUNT * 64 + 1), np.float32, offset=1).reshape(COUNT, 16)
    rows = unaligned if layout == "unaligned" else np.zeros((COUNT, 32), np.float32)[:, :16]
    table = StoredTable("t", Table(16), 0, np.arange(COUNT), rows)
    tracemalloc.start()
    try:
        table[np.arange(5)]
        assert tracemalloc.get_traced_memory()[1] < rows.nbytes / 10
    finally:
        tracemalloc.stop()


def mapped_table(file: Path) -> StoredTable:
    file.write_bytes(bytes(MAPPED_BYTES))
    rows = np.frombuffer(mapped_files.content_of(file), np.float32).reshape(MAPPED_ROWS, MAPPED_DIM)
    return StoredTable("t", Table(MAPPED_DIM), 0, np.arange(MAPPED_ROWS), rows)


def resident_bytes(file: Path) -> int:
    return sum(each.rss for each in psutil.Process().memory_maps() if each.path == str(file))


@linux_only
def test_the_rows_of_a_file_within_the_limit_stay_mapped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mapped_files, "MAX_RESIDENT_BYTES", MAPPED_BYTES)
    table = mapped_table(tmp_path / "rows")
    table[np.arange(MAPPED_ROWS)]
    assert resident_bytes(tmp_path / "rows") > MAPPED_BYTES / 2


@linux_only
def test_a_larger_file_is_released_only_at_the_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    limit = MAPPED_BYTES // 2
    table = mapped_table(tmp_path / "rows")
    # Leave out the libraries, which alone exceed this limit.
    libraries = resident_file_bytes()
    monkeypatch.setattr(mapped_files, "resident_file_bytes", lambda: resident_file_bytes() - libraries)
    monkeypatch.setattr(mapped_files, "MAX_RESIDENT_BYTES", limit)
    sizes = []
    for keys in np.arange(MAPPED_ROWS).reshape(16, -1):
        table[keys]
        sizes.append(resident_bytes(tmp_path / "rows"))
    # The system's own count may lag behind by a few pages for each core.
    assert limit / 2 < max(sizes) < limit * 1.5


@linux_only
def test_the_system_is_told_not_to_read_ahead(tmp_path: Path) -> None:
    table = mapped_table(tmp_path / "rows")
    table[np.arange(1)]
    mapping = Path("/proc/self/smaps").read_text().partition(str(tmp_path / "rows"))[2]
    assert "rr" in mapping.partition("VmFlags:")[2].splitlines()[0].split()
