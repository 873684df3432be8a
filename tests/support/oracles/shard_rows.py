"""The rows of a shard as docs/wire-format.md defines them, computed without the code of the worker."""

from __future__ import annotations

import numpy as np


def rows_of_shard(rows: int, shards: int, shard: int, seed: int = 0) -> list[int]:
    """Return the numbers of a shard's rows in ascending order."""
    length = -(-rows // (1024 * shards))
    words = np.random.Philox(key=np.array([seed << 32, 2**64 - 1], np.uint64)).random_raw(rows).tolist()
    order = sorted(range(rows), key=lambda row: words[row // length])
    return sorted(order[shard * rows // shards : (shard + 1) * rows // shards])
