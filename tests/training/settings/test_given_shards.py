"""In a list with one (X, y) for each shard, shard i has exactly the rows of pair i."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from scipy import sparse

import paramserver as ps

RANDOM = np.random.default_rng(0)
SIZES = 30, 3, 67
PAIRS = [(RANDOM.normal(n, size=(size, 2)), RANDOM.normal(-n, size=size)) for n, size in enumerate(SIZES)]
X, Y = map(np.concatenate, zip(*PAIRS, strict=True))


class Spy:
    """Records the labels of each shard."""

    def __init__(self) -> None:
        self.seen: defaultdict[int, set[float]] = defaultdict(set)

    def init(self, _rng: np.random.Generator, _batch: ps.Batch) -> dict[str, Any]:
        return {"w": np.zeros(1)}

    def loss(self, _params: dict[str, Any], _batch: ps.Batch) -> float:
        return 0.0

    def loss_and_grad(self, params: dict[str, Any], batch: ps.Batch) -> tuple[float, dict[str, Any]]:
        self.seen[batch.place[1]] |= {*batch.y.tolist()}
        return 0.0, {"w": np.zeros_like(params["w"])}


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_each_worker_computes_on_its_own_pair(mode: str) -> None:
    labels = np.split(np.arange(90) + 0.5, np.cumsum(np.arange(2, 13)))
    spy, pairs = Spy(), [(np.ones((len(y), 1)), y) for y in labels]
    workers: Any = [ps.SimulatedWorker(latency=1), ps.SimulatedWorker(away=[(3, 6)]), *[1] * 9, 3]
    result = ps.simulate(spy, pairs, workers=workers, mode=mode, epochs=1, batch_size=30, seed=7)
    assert spy.seen == {number: {*y} for number, y in enumerate(labels)}
    assert {(span.worker, span.shard) for span in result.timeline} == {(f"w{n}", n) for n in range(12)}


def test_a_share_is_held_out_from_each_pair() -> None:
    spy = Spy()
    ps.train(spy, PAIRS, validation=0.3, epochs=1, dtype="float64", workers=0)
    assert [len(spy.seen[number]) for number in range(3)] == [21, 2, 47]
    assert all(spy.seen[number] <= {*y} for number, (_, y) in enumerate(PAIRS))


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.long)])
def test_the_median_of_the_shards_is_that_of_a_numpy_loop(workers: int, tmp_path: Path) -> None:
    theta = np.zeros(3)
    with_ones = [(np.column_stack([x, np.ones(len(x))]), y) for x, y in PAIRS]
    settings: dict[str, Any] = {"optimizer": "sgd", "learning_rate": 0.05, "batch_size": 0, "dtype": "float64"}

    class Line:
        def init(self, _rng: np.random.Generator, _batch: ps.Batch) -> dict[str, Any]:
            return {"w": np.zeros(3)}

        def loss_and_grad(self, params: dict[str, Any], batch: ps.Batch) -> tuple[float, dict[str, Any]]:
            error = batch.x @ params["w"] - batch.y
            return float(np.mean(error**2)), {"w": 2 * batch.x.T @ error / len(error)}

    for _ in range(5):
        theta -= 0.05 * np.median([2 * x.T @ (x @ theta - y) / len(y) for x, y in with_ones], axis=0)
    result = ps.train(Line, with_ones, aggregate="median", steps=5, workers=workers, run=tmp_path, **settings)
    assert result.theta["w"] == pytest.approx(theta, rel=1e-12)


@pytest.mark.parametrize("kind", [np.asarray, np.ndarray.tolist, sparse.csr_array, pd.DataFrame])
def test_all_rows_count_in_any_container(kind: Any) -> None:
    pairs = [(kind(x), pd.Series(y)) for x, y in PAIRS]
    result = ps.train("linear_regression", pairs, test=pairs, alpha=0, workers=0)
    with_ones = np.column_stack([X, np.ones(len(X))])
    expected = with_ones @ np.linalg.lstsq(with_ones, Y)[0]
    assert result.predict(kind(X)) == pytest.approx(expected, abs=1e-4)
    assert result.metrics["test_rmse"] == pytest.approx(np.mean((expected - Y) ** 2) ** 0.5)


def test_tables_may_differ_in_their_categories_classes_and_order_of_columns() -> None:
    north = pd.DataFrame({"town": pd.Categorical(["Oslo"] * 4), "age": [1, 2, 3, 4]}), ["cold"] * 4
    south = pd.DataFrame({"age": [1.5, 2.5], "town": pd.Categorical(["Rome"] * 2)}), ["warm"] * 2
    result = ps.train("logistic_regression", [north, south], workers=0)
    assert [*result.predict(pd.DataFrame({"town": ["Rome", "Oslo"], "age": [2, 2]}))] == ["warm", "cold"]


@pytest.mark.parametrize(
    ("second", "settings", "said"),
    [
        ((X[:5], Y[:4]), {}, r"data\[1\] has 5 rows and 4 labels"),
        ((X[:0], Y[:0]), {}, r"data\[1\] has 0 rows"),
        ((X[:, :1], Y), {}, r"data\[1\] has X of shape \(n, 1\) and y of shape \(n\), but data\[0\] has X of shape"),
        ((pd.DataFrame(X), Y), {}, r"data\[1\] has X with the columns \['0', '1'\]"),
        ((X, Y), {"shards": 4}, "shards is 4, but the data is a list of 2 shards: leave out shards"),
        ((X, Y), {"shard_weights": [1, 2]}, "leave out shard_weights"),
    ],
)
def test_shards_that_do_not_fit_are_refused(second: Any, settings: dict[str, Any], said: str) -> None:
    with pytest.raises(ps.RequestError, match=said):
        ps.simulate("linear_regression", [PAIRS[0], second], workers=2, **settings)


@pytest.mark.long
def test_a_module_does_not_mistake_shards_for_examples() -> None:
    torch = pytest.importorskip("torch")
    with pytest.raises(ps.DataError, match=r"looks like 3 shards.* shard_weights=\[30, 3, 67\]"):
        ps.train(torch.nn.Linear(2, 1), PAIRS, loss=torch.nn.MSELoss(), workers=0)
