"""A job file with its model and data, for tests that change the number of servers."""

from __future__ import annotations

from pathlib import Path

import numpy as np

import paramserver as ps

STEPS = 300

#: The model is slow while the file `slow` exists, and fails at any step before the one in the file `first`.
MODEL = """
import pathlib, time
import numpy as np
from paramserver import Table

HERE = pathlib.Path(__file__).parent

class Model:
    def tables(self):
        return {"bias": Table(1)}

    def init(self, rng, batch):
        return {"w": rng.normal(size=batch.x.shape[1])}

    def keys(self, batch):
        return {"bias": (batch.x[:, 0] * 5).astype(np.int64)}

    def loss_and_grad(self, params, batch):
        if (HERE / "slow").exists():
            time.sleep(0.03)
        if (HERE / "first").exists() and batch.n == 8:
            assert batch.place[2] >= int((HERE / "first").read_text()), "a saved step is computed again"
        error = batch.x @ params["w"] + params["bias"][:, 0] - batch.y
        return float(np.mean(error**2)), {"w": 2 * error @ batch.x / batch.n, "bias": 2 * error[:, None] / batch.n}
"""

#: The write-ahead log does not support embedding tables.
DENSE = """
class Dense(Model):
    def tables(self):
        return {}

    def loss_and_grad(self, params, batch):
        loss, gradient = super().loss_and_grad(params | {"bias": np.zeros((batch.n, 1))}, batch)
        return loss, {"w": gradient["w"]}
"""

JOB = f"""
data = {{{{ source = "rows.npz", validation = "rows.npz", batch_size = 16, shards = 2 }}}}
optimizer = {{{{ name = "adam", learning_rate = 0.1 }}}}
task.use = "model.py:{{model}}"
train = {{{{ steps = {STEPS}, dtype = "float64", mode = "{{mode}}" }}}}
server = {{server}}
"""

SYNC = JOB.format(model="Model", mode="sync", server="{ snapshot_every_s = 0.1, table_max_age = 8 }")
#: Its progress is only in the log.
LOGGED = JOB.format(model="Dense", mode="async", server='{ snapshot_every_s = 1000, durability = "log" }')


def write_project(folder: Path, job: str) -> ps.Job:
    x = np.random.default_rng(0).normal(size=(100, 5))
    np.savez(folder / "rows.npz", x=x, y=np.sin(x).sum(axis=1))
    (folder / "model.py").write_text(MODEL + DENSE)
    (folder / "job.toml").write_text(job)
    return ps.Job.from_toml(folder / "job.toml")
