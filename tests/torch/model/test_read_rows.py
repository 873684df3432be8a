"""A trained module reads each row once, since PyTorch recognizes the padding row by a single index."""

from __future__ import annotations

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from paramserver.torch.model.embeddings.passes import read_rows  # noqa: E402


@pytest.mark.parametrize("keys", [[], [0], [5, 2, 5, 0, 2], [999, 2, 999]])
def test_repeated_keys_share_one_row(keys: list[int]) -> None:
    weight = np.random.default_rng(0).random((1000, 3), np.float32)
    rows, places = read_rows(weight, torch.float32, np.array(keys, np.int64))
    assert len(rows) == len(set(keys))
    assert np.array_equal(rows.numpy()[places], weight[keys])
