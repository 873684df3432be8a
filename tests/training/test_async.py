"""Jobs outside `sync`: the final loss, weighted gradients, sites that differ, and shards that move."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from sklearn.datasets import load_digits
from sklearn.metrics import log_loss

import paramserver as ps
from paramserver.models.loading.access import Access
from paramserver.server.rpc.status import describe_job
from paramserver.tabular.training_data import TrainingData
from paramserver.training.in_process.client import LocalStream
from paramserver.training.results.evaluate import in_data_units
from paramserver.training.settings.defaults import complete
from paramserver.wire.job.schema import Job
from paramserver.worker.data import job_data
from paramserver.worker.identity import WorkerIdentity
from paramserver.worker.session import WorkerSession
from tests.support.server.in_process import Training, at_once

#: The rows of each site, and the mean and the offset of its prices.
SITES = {"north": (4000, 0.0, 0.0), "centre": (1500, 1.0, 40.0), "south": (500, -1.0, -60.0)}


def houses(seed: int, rows: int, mean: float = 0.0, offset: float = 0.0) -> tuple[np.ndarray, np.ndarray]:
    rng = np.random.default_rng(seed)
    x = rng.normal(mean, 1, (rows, 3))
    return x, x @ [30, 10, -5] + 200 + offset + rng.normal(0, 10, rows)


def sites_job(folder: Path, model: str = "linear_regression", **sections: Any) -> Job:
    data = {"source": "rows.csv", "label": "price", "sites": len(SITES)}
    train = {"mode": "async", **sections.pop("train", {})}
    job = Job.from_dict({"task": {"use": model}, "data": data, "train": train, **sections})
    return complete(job, Access.unrestricted(folder))


def train_at_sites(folder: Path, job: Job, slow: str) -> Training:
    """Train in this process. The slow site takes about five times as many turns of the event loop for a step."""
    training = Training(job, Access.unrestricted(folder))

    async def slowly(*arguments: Any) -> Any:
        for _ in range(15):
            await asyncio.sleep(0)
        return await at_once(*arguments)

    async def run() -> None:
        tasks = []
        for seed, (site, shape) in enumerate(SITES.items()):
            (folder / site).mkdir()
            x, y = houses(seed, *shape)
            pd.DataFrame(x, columns=[*"abc"]).assign(price=y).to_csv(folder / site / "rows.csv", index=False)
            compute = slowly if site == slow else at_once
            session = WorkerSession(WorkerIdentity(site, site=site), Access.unrestricted(folder / site), compute)
            tasks.append(asyncio.create_task(session.follow(LocalStream(training))))
        await training.wait(tasks)

    asyncio.run(run())
    return training


@pytest.mark.parametrize("weighted", [True, pytest.param(False, marks=pytest.mark.ci)])
@pytest.mark.parametrize("slow", ["south", *(pytest.param(site, marks=pytest.mark.ci) for site in ("north", "centre"))])
def test_skewed_sites_reach_the_least_squares_fit_and_report_its_loss(
    tmp_path: Path, slow: str, weighted: bool
) -> None:
    # Weights make the last steps noisier, by up to 4 % at the default rate. A lower rate shows that they add no bias.
    sections = {"train": {"weighted": True}, "optimizer": {"learning_rate": 0.15}} if weighted else {}
    training = train_at_sites(tmp_path, sites_job(tmp_path, **sections), slow)
    status = describe_job(training.controller)
    parts = [houses(seed, *shape) for seed, shape in enumerate(SITES.values())]
    x, y = (np.concatenate(each) for each in zip(*parts, strict=True))
    theta = in_data_units(status, training.theta)
    loss = np.mean((x @ theta["w"] + theta["b"] - y) ** 2)
    least = np.linalg.lstsq(np.c_[x, np.ones(len(x))], y, rcond=None)[1][0] / len(y)
    assert (min(status.clock) < max(status.clock) / 2) == weighted
    assert loss < 1.03 * least
    assert (status.loss, status.is_loss_recent) == (pytest.approx(loss, rel=1e-5), False)
    assert status.step == status.total_steps
    assert not [note for note in TrainingData.of(status).notes if "async" in note]


def test_a_sparse_model_at_sites_counts_each_row_once(tmp_path: Path) -> None:
    data = {"source": "rows.csv", "label": "price", "sites": len(SITES), "hash": ["a"]}
    training = train_at_sites(tmp_path, sites_job(tmp_path, "factorization_machine", data=data), "south")
    assert training.theta["memory"][0] == pytest.approx(sum(rows for rows, *_ in SITES.values()))
    assert not [note for note in TrainingData.of(describe_job(training.controller)).notes if "sync" in note]


@pytest.mark.parametrize("train", [{}, {"weighted": True}, {"mode": "ssp"}], ids=str)
@pytest.mark.parametrize(
    ("model", "optimizer", "rate"),
    [("linear_regression", {}, 0.5), ("linear_regression", {"name": "sgd"}, 0.1), ("mlp", {}, 0.003)],
)
def test_sites_keep_the_default_rate_and_are_weighted_only_on_request(
    tmp_path: Path, model: str, optimizer: dict[str, Any], rate: float, train: dict[str, Any]
) -> None:
    job = sites_job(tmp_path, model, train=train, optimizer=optimizer)
    assert (job.train.weighted, job.optimizer.learning_rate) == ("weighted" in train, rate)


def test_unequal_shards_with_a_slow_small_one_learn_as_well_as_in_sync() -> None:
    parts = [houses(seed, *shape) for seed, shape in enumerate(SITES.values())]
    x, y = (np.concatenate(each) for each in zip(*parts, strict=True))
    results = [ps.simulate("linear_regression", parts, workers=[1, 1, 5], mode=m, steps=300) for m in ("sync", "async")]
    in_sync, in_async = (np.mean((result.predict(x) - y) ** 2) for result in results)
    assert in_async < 1.01 * in_sync


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"weighted": True, "local_steps": 4}, "weighted = true cannot be combined with local_steps = 4"),
        ({"weighted": True, "clip_norm": 0.5}, "weighted = true cannot be combined with clip_norm = 0.5"),
        ({"updates": 100}, "updates is only for programs"),
    ],
)
def test_settings_that_do_not_fit_are_refused_by_name(settings: dict[str, Any], text: str) -> None:
    with pytest.raises(ps.RequestError, match=text):
        ps.train("linear_regression", houses(0, 100), mode="async", workers=0, **settings)


@pytest.mark.parametrize(
    "settings", [{"mode": "ssp"}, {"mode": "async", "max_seconds": 20}, {"mode": "async", "staleness": 3}]
)
def test_the_loss_is_that_of_the_returned_parameters(settings: dict[str, Any]) -> None:
    x, y = load_digits(return_X_y=True)
    shards = [(x[rows], y[rows]) for rows in (y < 4, (y >= 4) & (y < 8), y >= 8)]
    result = ps.simulate("logistic_regression", shards, workers=[1, 1, 4], batch_size=256, steps=30, **settings)
    assert result.loss == pytest.approx(log_loss(y, result.predict_proba(x)), rel=1e-4)
    assert result.loss != pytest.approx(result.history[-1].loss, rel=0.05)
    assert result.seconds == pytest.approx(settings.get("max_seconds", 120))


def test_with_validation_the_loss_is_that_of_the_best_parameters() -> None:
    x, y = houses(0, 600)
    # The more the model learns, the worse it fits these labels.
    result = ps.train(
        "linear_regression", (x, y), validation=(x, 400 - y), mode="async", epochs=9, early_stopping=3, workers=0
    )
    assert result.cause == "validation"
    assert result.best.epoch < result.validations[-1].epoch
    assert result.loss == pytest.approx(np.mean((result.predict(x) - y) ** 2), rel=1e-4)


def test_the_final_loss_uses_the_weights_of_the_rows() -> None:
    x, y = houses(0, 3000)
    table = pd.DataFrame(x, columns=[*"abc"]).assign(price=y, share=np.exp(y / 50))
    result = ps.train("linear_regression", table, label="price", weight="share", mode="async", steps=3, workers=0)
    expected = np.average((result.predict(table) - y) ** 2, weights=table.share)
    assert result.loss == pytest.approx(expected, rel=1e-4)


def test_large_data_is_scored_on_a_sample(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_data, "SAMPLE_ROWS", 4000)
    x, y = houses(0, 20_000)
    order = np.argsort(y)
    settings = {"contiguous_shards": True, "shard_weights": [1, 1, 1, 5], "steps": 3}
    result = ps.train("linear_regression", (x[order], y[order]), mode="async", workers=0, **settings)
    assert 1e-4 < abs(result.loss / np.mean((result.predict(x) - y) ** 2) - 1) < 0.1


def test_a_model_that_cannot_be_scored_is_returned_with_its_recent_loss() -> None:
    class Line:
        def init(self, _rng: Any, _batch: Any) -> dict[str, np.ndarray]:
            return {"w": np.zeros(3)}

        def loss_and_grad(self, _params: Any, batch: Any) -> tuple[float, dict[str, np.ndarray]]:
            assert batch.n == 2, "only pairs"
            return 1.0, {"w": np.ones(3)}

    result = ps.train(Line(), houses(0, 80), mode="async", batch_size=8, shards=4, steps=3, dtype="float64", workers=0)
    assert (result.status, result.final_loss, result.loss) == ("done", None, 1.0)
    assert "recent loss 1" in repr(result)
    assert any("only pairs" in note for note in result.data.notes)


def test_a_job_ends_without_its_final_loss_if_a_shard_stays_away() -> None:
    workers = [1, ps.SimulatedWorker(1, away=[(5, np.inf)])]
    result = ps.simulate(
        "linear_regression", [houses(0, 50), houses(1, 50)], workers=workers, mode="async", max_seconds=9
    )
    assert (result.status, result.cause, result.is_loss_recent) == ("done", "time", True)
    assert any("shard 1 was away when the result was scored" in note for note in result.data.notes)


def test_a_simulated_job_that_ends_far_above_its_first_loss_says_once_that_it_diverged() -> None:
    result = ps.simulate(
        "linear_regression", houses(0, 600), mode="async", staleness=3, learning_rate=1.2, steps=10, workers=4
    )
    assert "the run diverged" in result.reason
    assert sum("has risen" in note for note in result.data.notes) == 1


def test_a_job_that_diverges_before_every_shard_has_pushed_says_so() -> None:
    with pytest.raises(ps.JobFailed, match=r"the run diverged: the loss has risen from 2\."):
        ps.train("mlp", load_digits(return_X_y=True), mode="async", learning_rate=3.0, epochs=3, workers=0)


def test_validations_follow_the_step_of_a_weighted_job_even_if_shard_0_is_slow() -> None:
    x, y = houses(0, 4000)
    settings = {"mode": "async", "weighted": True, "epochs": 4, "batch_size": 100}
    result = ps.simulate("linear_regression", (x, y), validation=(x, y), workers=[4, 1, 1, 1], **settings)
    assert [round(each.epoch) for each in result.validations] == [1, 2, 3, 4]
    assert result.steps == len(result.history) == 160


@pytest.mark.parametrize("mode", ["async", "ssp"])
def test_shards_move_to_faster_workers_and_an_epoch_has_every_row_once(mode: str) -> None:
    class Counter:
        def init(self, _rng: Any, _batch: Any) -> dict[str, np.ndarray]:
            return {"seen": np.zeros(1600)}

        def loss_and_grad(self, _params: Any, batch: Any) -> tuple[float, dict[str, np.ndarray]]:
            return 1.0, {"seen": -np.bincount(batch.x[:, 0].astype(int), minlength=1600) / batch.n}

    rows = np.arange(1600.0)[:, None], np.zeros(1600)
    settings = {"shards": 16, "batch_size": 32, "epochs": 1, "reduce": "sum", "learning_rate": 1.0, "dtype": "float64"}
    fixed, moved = (
        ps.simulate(Counter(), rows, workers=[0.1, 0.1, 0.1, 0.4], mode=mode, balance=balance, **settings)
        for balance in ("processes", "speed")
    )
    assert moved.theta["seen"].tolist() == [1] * 1600
    assert moved.seconds < 0.4 * fixed.seconds
