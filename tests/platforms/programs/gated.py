"""A model whose workers wait in the middle of a job for as long as the file `closed` exists."""

import time
from pathlib import Path

import numpy as np

STEPS_BEFORE_THE_GATE = 10


class Line:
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
