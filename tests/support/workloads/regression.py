"""A small linear regression: its data, its job and a slow model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from tests.support.processes.cluster import Array
from tests.support.processes.gate import slow_model

ROWS, FEATURES = 103, 3

#: Steps take long enough for a test to act in the middle of a run.
SLOW = slow_model(0.003)


def data(folder: Path) -> tuple[Array, Array]:
    rng = np.random.default_rng(7)
    x = rng.standard_normal((ROWS, FEATURES))
    y = x @ [1.5, -2.0, 0.5] + 0.25 + 0.01 * rng.standard_normal(ROWS)
    np.savez(folder / "data.npz", x=x, y=y)
    return x, y


def job(**changes: Any) -> dict[str, Any]:
    """Return a job; `train__steps=3` changes a key of a table."""
    tables: dict[str, Any] = {
        "task": {"use": "linear_regression"},
        "data": {"source": "data.npz", "shards": 4, "batch_size": 8, "batch_of": "shard"},
        "train": {"mode": "sync", "steps": 150, "dtype": "float64"},
        "optimizer": {"learning_rate": 0.05},
    }
    for path, value in changes.items():
        table, key = path.split("__")
        tables.setdefault(table, {})[key] = value
    return tables
