"""A model whose gradient depends on θ and on the batch, and which a test can halt in the middle of a job."""

import os
import signal
import threading
from contextlib import suppress
from pathlib import Path

import numpy as np


class Model:
    """If the file `trap` is in the home folder, one process renames it to `trapped` at its third gradient.

    The process then kills itself if the file says "die", and otherwise waits to be killed.
    """

    def __init__(self, size):
        self.size, self.calls = size, 0

    def init(self, rng, _batch):
        return {"w": rng.standard_normal(self.size, np.float32)}

    def loss_and_grad(self, params, batch):
        self.calls += 1
        if self.calls == 3:
            with suppress(FileNotFoundError):
                if (Path.home() / "trap").rename(Path.home() / "trapped").read_text() == "die":
                    os.kill(os.getpid(), signal.SIGKILL)
                threading.Event().wait()
        return 1.0, {"w": params["w"] * np.float32(batch.x[0, 0]) - np.float32(batch.x[0, 1])}


def rows():
    return np.random.default_rng(3).random((256, 2)), np.zeros(256)
