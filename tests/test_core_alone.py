"""Server and worker train a model that reads its own examples, even if only the core packages can be imported."""

from __future__ import annotations

import numpy as np
import pytest

from tests.support.processes.cluster import Cluster

#: Python imports this module when it starts. None in `sys.modules` makes an import fail.
BLOCKER = """
import sys

for name in ("tabular", "client", "launch", "dashboard", "training", "torch", "jax", "lab", "cli"):
    sys.modules[f"paramserver.{name}"] = None
"""
PROJECT = """
import numpy as np

from paramserver.models.examples import Examples
from paramserver.models.framework_model import FrameworkModel
from paramserver.models.scores import Scores


class Numbers(Examples):
    label_type = "float"

    def __init__(self, values):
        self.values = np.array(values, float)

    def __len__(self):
        return len(self.values)

    def read(self, rows):
        return self.values[rows]

    def only(self, rows):
        return Numbers(self.values[rows])


class Mean(FrameworkModel):
    def init(self, rng, batch):
        return {"mean": np.zeros(1)}

    def examples(self, data, has_targets=True):
        return Numbers(data)

    def loss_and_grad(self, params, batch):
        errors = params["mean"] - batch.examples.read(batch.x)
        return np.mean(errors**2) / 2, {"mean": errors.mean(keepdims=True)}

    def evaluate(self, params, batch):
        return self.loss_and_grad(params, batch)[0], Scores({})


def numbers():
    return list(range(101))
"""
JOB = {
    "task": {"use": "project.py:Mean"},
    "data": {"source": "project.py:numbers", "validation": "project.py:numbers", "shards": 2, "batch_size": 0},
    "train": {"steps": 3, "dtype": "float64"},
    "optimizer": {"name": "sgd", "learning_rate": 0.5},
}


@pytest.mark.long
def test_the_core_trains_without_tables_and_frameworks(cluster: Cluster) -> None:
    (site := cluster.folder / "site").mkdir()
    (site / "sitecustomize.py").write_text(BLOCKER)
    (cluster.folder / "project.py").write_text(PROJECT)
    cluster.version = [str(site)]
    control = cluster.server()
    cluster.workers(control, "w0")
    control.train(JOB)
    # Each step halves the distance to the mean, 50.
    np.testing.assert_allclose(control.theta()["mean"], [50 * (1 - 0.5**3)])
    assert cluster.popen("-c", "import sys; sys.exit(sys.modules.get('paramserver.tabular', 1))").wait() == 0, (
        "the block has an effect"
    )
