"""Eviction keeps the rows that a plain sort would keep."""

from __future__ import annotations

import numpy as np
import pytest

from paramserver.server.partition.embeddings import eviction
from paramserver.server.partition.embeddings.eviction import EvictionLimits, survivors


@pytest.mark.parametrize("values", [1, 3, 1000])
def test_the_survivors_are_those_of_a_plain_sort(values: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(eviction, "_BATCH_SIZE", 9)
    rng = np.random.default_rng(values)
    for _ in range(200):
        count = int(rng.integers(1, 100))
        limits = EvictionLimits(int(rng.integers(60)), int(rng.integers(8)))
        touched = 1000 - rng.integers(values, size=count)
        distances = rng.integers(values, size=count)
        keys = rng.permutation(count) - 50
        expected = [row for row in range(count) if not limits.max_age or touched[row] >= 1000 - limits.max_age]
        if 0 < limits.max_rows < len(expected):
            ranked = sorted((touched[row], distances[row], keys[row], row) for row in expected)
            expected = sorted(row for *_, row in ranked[limits.max_rows // 8 - limits.max_rows :])
        is_kept = survivors(limits, 1000, touched, [distances.take, keys.take])
        assert [row for row in range(count) if is_kept is None or is_kept[row]] == expected


def test_old_rows_are_removed_only_at_a_sweep() -> None:
    touched = np.zeros(3, np.int64)
    limits = EvictionLimits(max_age=32)
    assert [version for version in range(40, 49) if survivors(limits, version, touched, []) is not None] == [40, 44, 48]
