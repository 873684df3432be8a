"""`paramserver work --processes N` matches a single process bit for bit, even if its processes are killed."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest

from paramserver.models.loading.access import Access
from paramserver.system.supervisor import MAX_RESTARTS
from paramserver.tabular.shards.held_out import LARGE_VALUES
from paramserver.training.client import Client
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import theta_sha256
from tests.support.processes.cluster import Cluster, Control, job_process, until
from tests.support.server.in_process import Training, at_once, hash_parameters
from tests.support.workloads.regression import data, job

MODELS = """
import os, signal, warnings
from pathlib import Path
import numpy as np
import paramserver as ps

class Line:
    def init(self, rng, batch):
        return {"w": np.zeros(batch.x.shape[1])}

    def loss_and_grad(self, params, batch):
        error = batch.x @ params["w"] - batch.y
        return float(error @ error) / batch.n, {"w": (2 * batch.x.T @ error / batch.n).astype(params["w"].dtype)}

class DiesOnce(Line):
    calls = 0

    def loss_and_grad(self, params, batch):
        self.calls += 1
        mark = Path("rank-" + os.environ.get("PARAMSERVER_LOCAL_RANK", "none"))
        if self.calls == 5 and "PARAMSERVER_LOCAL_RANK" in os.environ and not mark.exists():
            mark.write_text(str(os.getpid()))
            os.kill(os.getpid(), signal.SIGKILL)
        return super().loss_and_grad(params, batch)

class Raises(Line):
    def loss_and_grad(self, params, batch):
        if params["w"].any():
            warnings.warn("about to fail")
            raise KeyError("secret")
        return super().loss_and_grad(params, batch)

class NotFinite(Line):
    def loss_and_grad(self, params, batch):
        loss, gradient = super().loss_and_grad(params, batch)
        return loss, {"w": gradient["w"] * (np.nan if os.environ["PARAMSERVER_LOCAL_RANK"] == "1" else 1)}

class Killer(Line):
    def init(self, rng, batch):
        os.kill(os.getpid(), signal.SIGKILL)

class Rows:
    def tables(self):
        return {"rows": ps.Table(2, scale=0.1)}

    def init(self, rng, batch):
        return {"b": np.zeros(1)}

    def keys(self, batch):
        return {"rows": np.floor(4 * batch.x[:, 0]).astype(np.int64)}

    def loss_and_grad(self, params, batch):
        error = params["rows"].sum(axis=1) + params["b"] - batch.y
        rows = np.repeat(2 * error[:, None] / batch.n, 2, axis=1)
        return float(error @ error) / batch.n, {"b": 2 * error.mean(keepdims=True), "rows": rows}

class LearnsAndDiesOnce(Rows):
    calls = 0

    def learn(self, params, places, batch, learning_rate):
        self.calls += 1
        if self.calls == 3 and os.environ.get("PARAMSERVER_LOCAL_RANK") == "1" and not Path("died").exists():
            Path("died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        for place, label in zip(places["rows"], batch.y):
            params["rows"][place] += learning_rate * (label - params["rows"][place].sum())
        return 1.0

class DiesInValidation(Rows):
    blocks = 0

    def predict(self, params, batch):
        self.blocks += 1
        if self.blocks == 2 and os.environ.get("PARAMSERVER_LOCAL_RANK") == "1" and not Path("died-scoring").exists():
            Path("died-scoring").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return params["rows"].sum(axis=1) + params["b"]

class Prints(Line):
    def loss_and_grad(self, params, batch):
        print("a line from the model")
        return super().loss_and_grad(params, batch)
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    found = Cluster(tmp_path_factory.mktemp("processes"))
    data(found.folder)
    (found.folder / "models.py").write_text(MODELS, encoding="utf-8")
    yield found
    found.end()


@pytest.fixture(scope="module")
def control(cluster: Cluster) -> Iterator[Control]:
    """A server, and one worker with two computing processes, which must end with it."""
    found = cluster.server()
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("PYTHONUNBUFFERED", raising=False)
        worker = cluster.worker(found, "w", "--processes", "2")
    found.joined("w")
    children = psutil.Process(job_process(worker)).children()
    assert len(children) == 2
    yield found
    children += psutil.Process(worker.pid).children(recursive=True)
    worker.kill()
    until(lambda: not any(_is_running(each.pid) for each in children), "the end of the computing processes")
    # The traceback of a faulty model is no fault of the worker.
    for log in cluster.folder.glob("*-worker.log"):
        log.write_text(log.read_text().replace("the model has failed\n  Traceback", ""))


def _is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except OSError:
        return False


def assert_as_in_process(cluster: Cluster, control: Control, tables: dict[str, Any]) -> None:
    control.train(tables)
    alone = Training(Job.from_dict(tables), Access.unrestricted(cluster.folder)).finish(at_once)
    with Client(control.address) as client:
        found, _ = client.pull()
    assert alone.controller.store is not None
    assert theta_sha256(found) == hash_parameters(alone.controller.store)
    assert control.status().loss == alone.controller.engine.loss
    if validations := alone.controller.history.validations:
        assert control.status().validation.loss == validations[-1].loss


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "changes",
    [
        {"task__use": "mlp", "data__shards": 7, "data__standardize": True, "data__validation": "data.npz"},
        {"task__use": "mlp", "train__dtype": "float32", "wire__push": "int8", "wire__pull": "bf16"},
        {"task__use": "mlp", "train__aggregate": "median"},
        {"task__use": "models.py:Rows"},
    ],
    ids=["odd shards", "codecs", "single gradients", "tables"],
)
def test_several_computing_processes_match_one_process_bit_for_bit(
    cluster: Cluster, control: Control, changes: dict[str, Any]
) -> None:
    assert_as_in_process(cluster, control, job(train__steps=12, optimizer__learning_rate=0.001, **changes))


@pytest.mark.long
def test_a_killed_process_is_replaced_and_repeats_its_step(cluster: Cluster, control: Control) -> None:
    assert_as_in_process(cluster, control, job(task__use="models.py:DiesOnce", train__steps=12))
    assert sorted(mark.name for mark in cluster.folder.glob("rank-*")) == ["rank-0", "rank-1"]
    assert not control.status().rejected


@pytest.mark.long
def test_a_process_that_is_killed_between_keys_and_learn_is_replaced(cluster: Cluster, control: Control) -> None:
    pytest.importorskip("numba")
    tables = job(task__use="models.py:LearnsAndDiesOnce", train__steps=4)
    tables["train"] |= {"local_steps": 2, "local_update": "difference", "local_learning_rate": 0.1}
    assert_as_in_process(cluster, control, tables)
    assert (cluster.folder / "died").exists()


@pytest.mark.long
def test_the_processes_share_large_validation_data_and_survive_a_kill(cluster: Cluster, control: Control) -> None:
    rng = np.random.default_rng(0)
    for name, rows in (("few.npy", 400), ("many.npy", LARGE_VALUES // 128)):
        np.save(cluster.folder / name, rng.integers(9, size=(rows, 128 + 1), dtype=np.int8))
    tables = job(task__use="models.py:DiesInValidation", train__steps=2)
    tables["data"] |= {"source": "few.npy", "validation": "many.npy"}
    assert_as_in_process(cluster, control, tables)
    assert (cluster.folder / "died-scoring").exists()


def test_what_the_model_prints_reaches_the_log_at_once(cluster: Cluster, control: Control) -> None:
    control.train(job(task__use="models.py:Prints", train__steps=3))
    assert cluster.logs().count("a line from the model") == (3 + 1) * 4, "three steps and the final loss"


def test_in_async_the_processes_share_a_pull(control: Control) -> None:
    status = control.train(job(train__mode="async", train__steps=10))
    assert dict(status.staleness) == {0: 20, 1: 20}
    (worker,) = status.workers
    assert (worker.processes, worker.pushes) == (2, 40)
    assert worker.computing_s > 0


@pytest.mark.parametrize(
    ("model", "reason"),
    [
        ("Raises", "KeyError: "),
        ("NotFinite", "shard 1, step 0"),
        pytest.param("Killer", f"at the first θ, and has had all its {MAX_RESTARTS} restarts", marks=pytest.mark.ci),
    ],
)
@pytest.mark.timeout(300)
def test_a_faulty_model_fails_the_job_and_the_next_job_runs(control: Control, model: str, reason: str) -> None:
    control.submit(job(task__use=f"models.py:{model}"))
    # Each restart loads the libraries again.
    until(lambda: control.status().reason, "the end of the job", deadline_s=10 * MAX_RESTARTS)
    status = control.finish_across_restarts()
    assert status.state == "failed"
    assert reason in status.reason
    assert any("UserWarning" in note for note in status.stats.notes) == (model == "Raises")
    control.train(job(train__steps=2))
