"""The core works without the packages that are built on it, and programs work without those of job files."""

from __future__ import annotations

import pkgutil

import numpy as np
import pytest

from paramserver.models import loading
from tests.support.processes.cluster import DEADLINE_S, Cluster

ABOVE_THE_CORE = "tabular", "client", "launch", "dashboard", "training", "torch", "jax", "lab", "cli"

#: These modules of `models/loading/` run none of a user's code. Programs need them to find their own files, and to
#: notice that they are only being imported.
NOT_THE_LOADER = "import_path", "imported_files", "path_rules", "start_guard"

PROGRAM = """
import sys
import paramserver as ps

where = {"address": sys.argv[1], "name": "count", "rank": 0, "workers": 1} if sys.argv[1:] else {}
with ps.connect(**where, init={"w": 0.0}, tables={"t": ps.Table(1)}, steps=3, learning_rate=1) as server:
    for step in server.steps():
        server.push({"w": -1.0, "t": ([7], [[-1.0]])})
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


def block(cluster: Cluster, modules: list[str]) -> None:
    """Make these modules fail to import in all processes that start from now on."""
    (site := cluster.folder / "site").mkdir()
    # Python imports this module when it starts. None in `sys.modules` makes an import fail.
    (site / "sitecustomize.py").write_text(f"import sys\nsys.modules.update(dict.fromkeys({modules}))")
    cluster.version = [str(site)]
    assert cluster.popen("-c", f"import sys; sys.exit(sys.modules.get({modules[0]!r}, 1))").wait() == 0, "no effect"


@pytest.mark.long
def test_the_core_trains_without_tables_and_frameworks(cluster: Cluster) -> None:
    block(cluster, [f"paramserver.{name}" for name in ABOVE_THE_CORE])
    (cluster.folder / "project.py").write_text(PROJECT)
    control = cluster.server()
    cluster.workers(control, "w0")
    control.train(JOB)
    # Each step halves the distance to the mean, 50.
    np.testing.assert_allclose(control.theta()["mean"], [50 * (1 - 0.5**3)])


@pytest.fixture
def without_job_files(cluster: Cluster) -> Cluster:
    """A cluster with `count.py`, whose processes can import neither tabular data nor the loader of models."""
    loader = [each.name for each in pkgutil.iter_modules(loading.__path__) if each.name not in NOT_THE_LOADER]
    assert "user_code" in loader
    packages = ["paramserver.tabular", "paramserver.models.model", "pyarrow", "cloudpickle"]
    block(cluster, packages + [f"{loading.__name__}.{name}" for name in loader])
    (cluster.folder / "count.py").write_text(PROGRAM)
    return cluster


def run(cluster: Cluster, *arguments: str) -> None:
    assert cluster.popen(*arguments).wait(DEADLINE_S) == 0, cluster.logs()


@pytest.mark.ci
def test_serve_connect_read_and_status_need_neither_tabular_data_nor_the_loader(without_job_files: Cluster) -> None:
    cluster = without_job_files
    address = f"127.0.0.1:{cluster.port()}"
    cluster.popen("-m", "paramserver.cli", "serve", "--listen", address, "--state", "state")
    run(cluster, "count.py", address)
    run(cluster, "-c", f"import paramserver as ps; assert ps.read({address!r}, 'count')['w'] == 3")
    run(cluster, "-c", f"import paramserver as ps; assert ps.read({address!r}, 'count', rows={{'t': [7]}})['t'] == 3")
    run(cluster, "-m", "paramserver.cli", "status", "--server", address)
    assert "3/3" in cluster.logs()


@pytest.mark.parametrize(
    "options",
    [
        pytest.param("--processes 2", marks=pytest.mark.ci),
        pytest.param("--processes 2 --servers 2 --hosts localhost", marks=pytest.mark.long),
    ],
)
def test_launching_a_program_needs_neither_tabular_data_nor_the_loader(
    without_job_files: Cluster, options: str
) -> None:
    cluster = without_job_files
    # The second run continues from the saved state.
    for _ in range(2):
        run(cluster, "-m", "paramserver.cli", "launch", *options.split(), "count.py")
        with np.load(cluster.folder / "runs/count/theta.npz") as theta:
            assert theta["w"] == 3
