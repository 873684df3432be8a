"""A model whose parameters are easy to recognize on the wire."""

from __future__ import annotations

#: θ that is easy to find among other bytes, and does not change.
MARKED = """
import numpy as np

class Marked:
    def init(self, rng, batch):
        return {"w": np.full(50_000, 0.123456789, np.float32)}

    def loss_and_grad(self, params, batch):
        assert (params["w"] == np.float32(0.123456789)).all()
        return 1.0, {"w": np.zeros(50_000, np.float32)}
"""
