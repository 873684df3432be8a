"""The sparse models learn in the same way in every mode."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import paramserver as ps
from benchmarks.clicks.logs import LABEL
from paramserver.tabular.models.weight_prior import COUNT, prior_variances
from tests.support.workloads.clicks import FACTORS, IDS, LINEAR, both_models, clicks, loss, train

OTHER_MODES = [{"mode": "async"}, {"mode": "ssp"}, {"backup_workers": 1, "shards": 8}]


def assert_each_row_counts_once(theta: dict[str, Any], table: pd.DataFrame) -> None:
    counts = table["ad"].value_counts()
    places = np.searchsorted(theta["w.keys"], ps.hash_keys("ad", counts.index.to_numpy()))
    np.testing.assert_allclose(theta["w.rows"][places, COUNT], counts, rtol=1e-4)


@both_models
@pytest.mark.parametrize("settings", OTHER_MODES, ids=str)
def test_clicks_are_predicted_as_well_as_in_sync(use: str, settings: dict[str, Any]) -> None:
    training, test = clicks(6000, 0, users=300), clicks(5000, 1, users=300)
    expected = loss(train(use, training, epochs=3), test)
    assert loss(train(use, training, epochs=3, **settings), test) == pytest.approx(expected, abs=0.01)


@pytest.mark.parametrize("settings", OTHER_MODES, ids=str)
def test_ratings_are_predicted_as_well_as_in_sync(settings: dict[str, Any]) -> None:
    rng = np.random.default_rng(0)
    users, films = rng.integers(100, size=(2, 8000))
    factors = rng.normal(size=(2, 100, 2))
    stars = (factors[0, users] * factors[1, films]).sum(axis=1) + rng.normal(3, 0.5, 8000)
    table = pd.DataFrame({"user": users, "film": films, "stars": stars})

    def rmse(**more: Any) -> float:
        result = ps.train("matrix_factorization", table[:6000], test=table[6000:], label="stars", workers=0, **more)
        return result.metrics["test_rmse"]

    assert rmse(**settings) < rmse() + 0.05 < 0.6 * stars.std()


@pytest.mark.parametrize("mode", ["sync", "async", "ssp"])
def test_each_row_counts_once_with_unequal_shards_and_a_slow_worker(mode: str) -> None:
    table = clicks(3001, 0)
    result = ps.simulate(LINEAR, table, label=LABEL, hash=IDS, workers=[1, 1, 7], shard_weights=[1, 2, 4], mode=mode)
    assert_each_row_counts_once(result.theta, table)


@pytest.mark.long
@pytest.mark.parametrize(("mode", "servers"), [("async", 1), ("ssp", 2)])
def test_each_row_counts_once_if_the_policy_changes(tmp_path: Path, mode: str, servers: int) -> None:
    table = clicks(20_000, 0)
    table.to_csv(tmp_path / "log.csv", index=False)
    data = {"source": str(tmp_path / "log.csv"), "label": LABEL, "hash": IDS}
    job = ps.Job.from_dict({"task": {"use": FACTORS}, "data": data, "train": {"mode": mode}})
    with ps.LocalCluster(workers=2, servers=servers, base=tmp_path) as cluster, ps.Client(cluster.address) as client:
        client.submit(job)
        client.set(max_delay=50)
        *_, last = client.watch()
        assert last.status.state == "done"
        assert_each_row_counts_once(client.pull()[0], table)


def test_the_prior_does_not_depend_on_the_mode_if_frequent_ids_have_larger_effects() -> None:
    rng = np.random.default_rng(0)
    shares = 1 / np.arange(3, 3003)
    table = pd.DataFrame(rng.integers(3, size=(30_000, 9))).add_prefix("flag")
    table["item"] = rng.choice(3000, len(table), p=shares / shares.sum())
    ids = [*table]
    table[LABEL] = (rng.logistic(size=len(table)) < 7 - 1.5 * np.log(table["item"] + 3)).astype(int)
    in_sync, in_async = (
        prior_variances(train(LINEAR, table, hash=ids, epochs=1, mode=mode).theta["column_memory"])[-1]
        for mode in ("sync", "async")
    )
    assert in_async == pytest.approx(in_sync, rel=0.25)


class CountsRows:
    """Adds up its examples in a table, and scales the change as docs/extending.md describes."""

    def tables(self) -> dict[str, ps.Table]:
        return {"count": ps.Table(1)}

    def keys(self, batch: Any) -> dict[str, Any]:
        return {"count": np.zeros(batch.n, np.int64)}

    def init(self, _rng: Any, _batch: Any) -> dict[str, Any]:
        return {"count_too": np.zeros(1)}

    def loss_and_grad(self, params: Any, _batch: Any) -> tuple[float, dict[str, Any]]:
        return 0.0, {name: np.zeros_like(values) for name, values in params.items()}

    def learn(self, params: Any, _places: Any, batch: Any, _rate: float) -> float:
        for values in params.values():
            values += batch.n * batch.shards
        return 0.0


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_the_changes_of_your_own_learn_method_are_divided_by_the_shards(mode: str) -> None:
    local = {"local_steps": 2, "local_update": "difference", "local_learning_rate": 1.0, "learning_rate": 1.0}
    result = ps.train(CountsRows(), np.ones((1001, 1)), np.ones(1001), epochs=2, mode=mode, workers=0, **local)
    assert result.theta["count.rows"].item() == pytest.approx(2002)
    assert result.theta["count_too"].item() == pytest.approx(2002)


@pytest.mark.parametrize("key", ["weighted", "staleness_scaling"])
def test_keys_that_scale_pushes_need_a_named_optimizer(key: str) -> None:
    table = clicks(200, 0)
    with pytest.raises(ps.JobError, match=f"{key}=True cannot be combined with the default method of {LINEAR}"):
        train(LINEAR, table, mode="async", **{key: True})
    assert train(LINEAR, table, mode="async", optimizer="adagrad", epochs=1, **{key: True}).status == "done"
