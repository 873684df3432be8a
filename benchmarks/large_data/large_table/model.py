"""A model that updates the same rows as the benchmark's program, and improves in every validation."""

from __future__ import annotations

from typing import Any

import numpy as np

import paramserver as ps
from benchmarks.large_data.large_table.load import NAME, Load, record_step

Params = dict[str, Any]


class AlwaysImproving:
    """Every gradient is 1, so the bias keeps falling, and so does the loss. Validation examples have the label 1."""

    def __init__(self, table_mb: int, rows: str, keys: str) -> None:
        self._load = Load(table_mb, rows, keys)

    def init(self, _rng: np.random.Generator, _batch: ps.Batch) -> Params:
        """Return the dense parameters."""
        return {"bias": np.zeros(1)}

    def tables(self) -> dict[str, ps.Table]:
        """Return the table."""
        return {NAME: ps.Table(self._load.kind.dim)}

    def keys(self, batch: ps.Batch) -> Params:
        """Return the keys of the batch's step, or a single key for a validation."""
        keys = np.zeros(1, np.int64) if batch.y.any() else self._load.keys_of(batch.place[2])
        return {NAME: keys[None]}

    def loss_and_grad(self, params: Params, batch: ps.Batch) -> tuple[float, Params]:
        """Return the loss and the gradient, and record the step."""
        if not batch.y.any():
            record_step(batch.place[2])
        return float(np.exp(params["bias"][0])), {name: np.ones_like(values) for name, values in params.items()}
