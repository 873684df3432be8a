"""Workers score validation data in blocks, and divide it if it is large."""

from __future__ import annotations

import weakref
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import log_loss, roc_auc_score

import paramserver as ps
from paramserver.models.files import data_file
from paramserver.models.loading import session_objects
from paramserver.models.loading.access import Access
from paramserver.server.controller.statistics.data_statistics import CollectedStats
from paramserver.tabular.shards import block_size
from paramserver.tabular.shards import held_out as held_out_table
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.compute import GradientComputation
from paramserver.worker.data import examples, held_out
from paramserver.worker.data.job_data import JobData
from paramserver.worker.scoring import RowRequest

SHARDS = 3


def table(seed: int = 0) -> pd.DataFrame:
    rng = np.random.default_rng(seed)
    a, b, noise = rng.normal(size=(3, 200))
    return pd.DataFrame({"a": a, "b": b, "c": np.where(noise > 1, "high", "low"), "y": (a - b + noise > 0).astype(int)})


class WithMetrics:
    def init(self, _rng: Any, _batch: Any) -> Any:
        return {"w": np.zeros(1)}

    def loss_and_grad(self, params: Any, _batch: Any) -> Any:
        return 1.0, {"w": np.zeros_like(params["w"])}

    def metrics(self, _params: Any, batch: Any) -> Any:
        return {"rows": batch.n}


@pytest.fixture(autouse=True)
def large_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Write training data and a validation file for each shard, and let any data count as large."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(data_file, "LARGE_BYTES", 1)
    monkeypatch.setattr(held_out_table, "LARGE_VALUES", 1)
    monkeypatch.setattr(held_out, "MAX_KEPT_BYTES", 0)
    monkeypatch.setattr(block_size, "BLOCK_ROWS", 64)
    table(9).to_csv("train.csv", index=False)
    Path("days").mkdir()
    for day in range(SHARDS):
        table(day).to_parquet(f"days/{day}.parquet")


def make_job(model: str = "logistic_regression", validation: str = "days") -> ps.Job:
    data = {"source": "train.csv", "validation": validation, "label": "y", "shards": SHARDS, "batch_size": 60}
    hashed = ["c"] if model.startswith("sparse") else []
    return ps.Job.from_dict({"task": {"use": model}, "data": data | {"hash": hashed}, "train": {"epochs": 2}})


def prepared(job: ps.Job) -> GradientComputation:
    computation = GradientComputation(job, Access.unrestricted())
    collected = CollectedStats()
    for shard in range(SHARDS):
        collected.hold(*computation.shard_stats(shard))
    computation.prepare(*collected.combine(job.data.needs_moments))
    return computation


@pytest.mark.parametrize("model", ["logistic_regression", "sparse_logistic_regression"])
@pytest.mark.parametrize(
    ("validation", "days", "auc_error"),
    [("days", 3, 1e-3), ("days/0.parquet", 1, 1e-3), (f"{__name__}:table", 1, 1e-9)],
)
def test_the_scores_are_those_of_all_rows(model: str, validation: str, days: int, auc_error: float) -> None:
    result = ps.train(make_job(model, validation), workers=0)
    rows = pd.concat(map(table, range(days)))
    predicted = result.predict_proba(rows.drop(columns="y"))[:, 1]
    scores = min(result.validations, key=lambda each: each.loss).metrics
    assert scores["log_loss"] == pytest.approx(log_loss(rows.y, predicted), rel=1e-5)
    assert scores["accuracy"] == np.mean((predicted > 0.5) == rows.y)
    assert scores["auc"] == pytest.approx(roc_auc_score(rows.y, predicted), abs=auc_error)


def test_a_worker_reads_only_the_parts_of_its_shards_and_frees_them(tmp_path: Path) -> None:
    def cached_rows() -> int:
        return sum(len(np.load(path)) for path in (tmp_path / "cache").rglob("y.npy"))

    computation = prepared(make_job())
    training_rows = cached_rows()
    computation.initial(0)
    assert cached_rows() - training_rows == 200
    part = weakref.ref(computation.data.held_out("validation", 2))
    assert cached_rows() - training_rows == 400
    assert part() is not None
    computation.forget(2)
    assert part() is None


def test_a_model_with_its_own_metrics_gets_all_rows_at_once() -> None:
    result = ps.train(make_job(f"{__name__}:WithMetrics"), workers=0)
    assert result.validations[-1].metrics == {"rows": 600}


def test_the_rows_of_a_function_are_not_divided_because_their_order_may_vary() -> None:
    assert not prepared(make_job(validation=f"{__name__}:table")).divides_validation()


def test_a_dataset_has_the_same_parts_in_memory_and_in_the_file_for_workers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    torch = pytest.importorskip("torch")
    from paramserver.torch.model.module import TorchModule

    monkeypatch.setattr(examples, "MANY_EXAMPLES", 7)
    dataset = torch.utils.data.TensorDataset(torch.zeros(7, 1), torch.zeros(7, 1))
    model = TorchModule(torch.nn.Linear(1, 1), torch.nn.MSELoss())
    access = replace(Access.unrestricted(), objects={"session:rows": dataset})
    for name in ("session:rows", f"{session_objects.write(tmp_path, 'rows', dataset)}:rows"):
        job = ps.Job.from_dict({"task": {"use": "net"}, "data": {"source": name, "validation": name, "shards": SHARDS}})
        data = JobData(job, lambda: model, access)
        data.prepare(pb.DatasetStats(), None)
        parts = [batch.x.tolist() for shard in range(SHARDS) for batch in data.held_out("validation", shard)]
        assert parts == [[0, 1], [2, 3], [4, 5, 6]]


def test_a_process_that_is_restarted_between_blocks_counts_every_row_once() -> None:
    job = make_job("sparse_logistic_regression")
    computation = prepared(job)
    theta = computation.initial(0)
    blocks = []
    outcome = computation.score(theta, "validation", 1, None)
    while isinstance(outcome, RowRequest):
        blocks.append(outcome.block)
        if len(blocks) == 2:
            computation = prepared(job)
        rows = {
            name: np.zeros((*keys.shape, computation.tables[name].dim), np.float32)
            for name, keys in outcome.keys.items()
        }
        outcome = computation.score(theta | rows, "validation", 1, outcome.block)
    assert blocks == [0, 1, 0, 1, 2, 3]
    assert outcome.validation.weight == 200
