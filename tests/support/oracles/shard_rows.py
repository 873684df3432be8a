"""The rows of a shard as docs/wire-format.md defines them, computed without the code of the worker."""

from __future__ import annotations

import math

import numpy as np


def rows_of_shard(rows: int, shards: int, shard: int, seed: int = 0) -> list[int]:
    """Return the numbers of a shard's rows in ascending order."""
    length = -(-rows // (1024 * shards))
    words = np.random.Philox(key=np.array([seed << 32, 2**64 - 1], np.uint64)).random_raw(rows).tolist()
    order = sorted(range(rows), key=lambda row: words[row // length])
    return sorted(order[shard * rows // shards : (shard + 1) * rows // shards])


def epoch_rows(key: tuple[int, int], rows: int, features: int) -> list[int]:
    """Return a shard's rows in the order of an epoch."""

    def draw(count: int, stream: int) -> list[int]:
        return np.random.Philox(key=np.array(key, np.uint64), counter=[0, stream, 0, 0]).random_raw(count).tolist()

    windows = max(1, min(math.ceil(rows * (features + 4) / 2**23), rows // 512))
    blocks = 512 * windows
    words = draw(blocks, windows)
    stretches = [sorted(range(first, first + windows), key=words.__getitem__) for first in range(0, blocks, windows)]
    order = []
    for window, chosen in enumerate(zip(*stretches, strict=True)):
        inside = [row for block in chosen for row in range(block * rows // blocks, (block + 1) * rows // blocks)]
        order += [row for _, row in sorted(zip(draw(len(inside), window), inside, strict=True))]
    return order
