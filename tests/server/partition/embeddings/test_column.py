"""A growing column keeps its values, and its unwritten capacity takes no memory."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from paramserver.server.partition.embeddings.column import HUGE_PAGE_MIN_BYTES, GrowingColumn
from paramserver.server.partition.embeddings.row_store import RowStore


def resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * 4096


@given(st.lists(st.integers(1, 5000), min_size=1, max_size=6), st.sampled_from([(), (3,)]))
def test_values_are_unchanged_when_a_column_grows(sizes: list[int], shape: tuple[int, ...]) -> None:
    column, count = GrowingColumn(np.dtype(np.float32), shape), 0
    for size in sizes:
        count += size
        column.reserve(count)
        assert len(column.values) >= count
        place = slice(count - size, count)
        column.values[place] = np.arange(count - size, count).reshape(-1, *(1 for _ in shape))
    expected = np.broadcast_to(np.arange(count).reshape(-1, *(1 for _ in shape)), (count, *shape))
    np.testing.assert_array_equal(column.values[:count], expected)


def test_removing_rows_keeps_the_others_across_blocks() -> None:
    keys = np.arange(HUGE_PAGE_MIN_BYTES // 8 * 2 + 17)
    store = RowStore({name: GrowingColumn(np.dtype(np.int64)) for name in ("keys", "touched")})
    store.append({"keys": keys, "touched": -keys})
    is_kept = np.random.default_rng(0).random(keys.size) < 0.7
    store.keep_only(is_kept)
    indices, _ = store.find(keys)
    assert store.count == np.count_nonzero(is_kept)
    np.testing.assert_array_equal(indices >= 0, is_kept)
    np.testing.assert_array_equal(store.columns["touched"].gather(indices[is_kept]), -keys[is_kept])


def test_unwritten_capacity_takes_no_memory() -> None:
    column = GrowingColumn(np.dtype(np.float64), (16,))
    before = resident_bytes()
    column.reserve(1 << 20)
    assert column.values.nbytes >= 128 << 20
    assert resident_bytes() - before < 16 << 20


def test_a_column_that_cannot_grow_keeps_its_values(monkeypatch: pytest.MonkeyPatch) -> None:
    column = GrowingColumn(np.dtype(np.int64))
    column.values[:3] = 1, 2, 3
    monkeypatch.setattr(f"{GrowingColumn.__module__}.grow_mapping", Mock(side_effect=MemoryError))
    with pytest.raises(MemoryError):
        column.reserve(10**6)
    assert column.values[:3].tolist() == [1, 2, 3]
