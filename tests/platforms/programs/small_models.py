"""Models that need only numpy."""

import time
from pathlib import Path

import numpy as np

import paramserver as ps

STEPS_BEFORE_THE_GATE = 10


class Line:
    """Its workers wait in the middle of a job for as long as the file `closed` exists."""

    calls = 0

    def init(self, _rng, batch):
        return {"w": np.zeros(batch.x.shape[1], batch.x.dtype)}

    def loss_and_grad(self, params, batch):
        Line.calls += 1
        while Line.calls > STEPS_BEFORE_THE_GATE and Path("closed").exists():
            Path("waiting").touch()
            time.sleep(0.01)
        error = batch.x @ params["w"] - batch.y
        return np.mean(error**2) / 2, {"w": batch.x.T @ error / batch.n}


class Lookup:
    """It has a row of a table for almost every example."""

    def tables(self):
        return {"w": ps.Table(4)}

    def keys(self, batch):
        return {"w": (np.abs(batch.x[:, 0]) * 1e6).astype(np.int64)}

    def init(self, _rng, _batch):
        return {"b": np.zeros(1)}

    def loss_and_grad(self, params, batch):
        error = params["w"].sum(axis=1) + params["b"] - batch.y
        slope = error / batch.n
        return np.mean(error**2) / 2, {"w": np.repeat(slope[:, None], 4, axis=1), "b": slope.sum(keepdims=True)}
