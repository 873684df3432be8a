"""Models with tables: their formulas, their gradients, and their accuracy on real data."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from scipy.sparse import csr_array

from paramserver.models.batches import Batch
from paramserver.models.embeddings import declared_tables, keys_of
from paramserver.models.loading.access import Access
from paramserver.models.loading.model_names import load_model
from paramserver.models.model import loss_and_gradient, metrics
from paramserver.tabular.encoding import Encoding
from paramserver.tabular.models.sparse import sum_rows
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ModelError
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.embeddings import initial_rows, tensor_names
from paramserver.worker.compute import GradientComputation
from tests.support.held_out import held_out_scores
from tests.support.server.in_process import Training, at_once
from tests.support.storage.tables import current_contents

#: Public data sets that may be present next to the project. The other tests use generated data.
FOLDERS = [folder / "shared" / "data" for folder in Path(__file__).parents[3].parents[:2]]
MUSHROOMS = next((folder for folder in FOLDERS if (folder / "agaricus.txt.train").exists()), None)

CASES: list[tuple[str, dict[str, Any], int]] = [
    ("sparse_logistic_regression", {}, 2),
    ("factorization_machine", {"rank": 3}, 2),
    ("factorization_machine", {"rank": 3, "l2": 0.1}, 0),
    ("factorization_machine", {"rank": 2, "loss": "squared"}, 2),
    ("matrix_factorization", {"rank": 3, "l2": 0.1}, 0),
]


def make_batch(use: str, classes: int, dtype: Any = np.float64) -> Batch:
    rng = np.random.default_rng(5)
    y = rng.integers(0, 2, 9) if classes else rng.standard_normal(9)
    if use == "matrix_factorization":
        pairs = np.column_stack([rng.integers(0, 4, 9), rng.integers(4, 8, 9)]).ravel()
        x = csr_array((np.ones(18), pairs, np.arange(0, 19, 2)), shape=(9, 8))
    else:
        dense = rng.standard_normal((9, 6)) * (rng.random((9, 6)) < 0.5)
        dense[4] = 0
        x = csr_array(dense)
    return Batch(x.astype(dtype), y.astype(dtype), classes)


def make_params(task: Any, batch: Batch) -> dict[str, Any]:
    rng, tables = np.random.default_rng(1), declared_tables(task)
    params = task.init(rng, batch)
    for name, keys in keys_of(task, tables, batch).items():
        params[name] = rng.standard_normal((*keys.shape, tables[name].dim)).astype(batch.y.dtype)
    return params


@pytest.mark.parametrize(("use", "options", "classes"), CASES)
def test_the_gradient_matches_finite_differences(use: str, options: dict[str, Any], classes: int) -> None:
    task, batch = load_model(use, options), make_batch(use, classes)
    params = make_params(task, batch)
    _, grad = loss_and_gradient(task, params, batch)
    step = 1e-6
    for name, value in params.items():
        slope = np.empty_like(value)
        for place in np.ndindex(value.shape):
            before = value[place]
            value[place] = before + step
            above, _ = task.loss_and_grad(params, batch)
            value[place] = before - step
            below, _ = task.loss_and_grad(params, batch)
            value[place] = before
            slope[place] = (above - below) / (2 * step)
        np.testing.assert_allclose(grad[name], slope, rtol=1e-5, atol=1e-8, err_msg=name)


@pytest.mark.parametrize(("use", "options", "classes"), CASES)
def test_float32_stays_float32_and_inputs_are_not_modified(use: str, options: dict[str, Any], classes: int) -> None:
    task, batch = load_model(use, options), make_batch(use, classes, np.float32)
    params = make_params(task, batch)
    for array in (batch.x.data, batch.y, *params.values()):
        array.flags.writeable = False
    loss_and_gradient(task, params, batch)  # refuses any other dtype
    assert metrics(task, params, batch)


def test_a_factorization_machine_adds_weights_and_products_of_all_pairs() -> None:
    task, batch = load_model("factorization_machine", {"rank": 3}), make_batch("", 0)
    params = make_params(task, batch)
    # In training, equal keys have equal rows. Here every entry has a different row, which the formula also allows.
    for i, found in enumerate(task.predict(params, batch)):  # type: ignore[attr-defined]
        own = slice(batch.x.indptr[i], batch.x.indptr[i + 1])
        x, w, v = batch.x.data[own], params["w"][own, 0], params["v"][own]
        pairs = sum(v[a] @ v[b] * x[a] * x[b] for a in range(x.size) for b in range(a))
        assert found == pytest.approx(params["b"][0] + w @ x + pairs)


def test_empty_rows_sum_to_zero() -> None:
    values = np.array([1.0, 2.0, 4.0])
    assert sum_rows(values, np.array([0, 0, 2, 2, 3, 3])).tolist() == [0, 3, 0, 4, 0]
    assert sum_rows(values[:0], np.array([0, 0])).tolist() == [0]


def test_dense_data_and_invalid_labels_are_refused() -> None:
    task = load_model("sparse_logistic_regression", {})
    with pytest.raises(ModelError, match="features are dense"):
        keys_of(task, declared_tables(task), Batch(np.ones((2, 2)), np.ones(2), 2))
    with pytest.raises(ModelError, match="needs labels 0/1 or -1/\\+1"):
        task.init(np.random.default_rng(), make_batch("", 0))
    task = load_model("matrix_factorization", {})
    with pytest.raises(ModelError, match="two columns besides the label"):
        keys_of(task, declared_tables(task), make_batch("", 0))


#: Maps θ, the keys and values of an example, and its label to the gradient for each entry of θ.
Slope = Callable[[dict[str, Any], tuple[Any, Any], float], dict[Any, Any]]


def one_process(job: Job, slope: Slope) -> dict[str, Any]:
    """Run gradient descent with one row per key. `slope` returns the gradient of one example."""
    computation = GradientComputation(job, access=Access.unrestricted())
    all_stats = [computation.shard_stats(shard)[0] for shard in range(job.data.shards)]
    computation.data.prepare(pb.DatasetStats(classes=max(shard_stats.classes for shard_stats in all_stats)), None)
    keys, dtype = np.arange(80), np.dtype(np.float64)
    rows: dict[str, Any] = {
        name: dict(enumerate(initial_rows(job.train.seed, name, table, keys, dtype)))
        for name, table in computation.tables.items()
    }
    theta = rows | {name: value.copy() for name, value in computation.initial(0).items()}
    assert job.train.steps is not None
    for step in range(job.train.steps):
        batches = [computation.batch(shard, step) for shard in range(job.data.shards)]
        total: dict[Any, Any] = {}
        for batch in batches:
            for i in range(batch.n):
                own = slice(batch.x.indptr[i], batch.x.indptr[i + 1])
                for place, value in slope(theta, (batch.x.indices[own], batch.x.data[own]), batch.y[i]).items():
                    total[place] = total.get(place, 0.0) + value / sum(b.n for b in batches)
        for place, value in total.items():
            array = theta[place[0]][place[1]] if len(place) == 2 else theta[place[0]]
            array -= job.optimizer.learning_rate * value
    return theta


def factorization_slope(theta: dict[str, Any], example: tuple[Any, Any], y: float) -> dict[Any, Any]:
    """Rendle 2010, equation 1, with the log loss."""
    keys, x = example
    w, v = [theta["w"][key][0] for key in keys], [theta["v"][key] for key in keys]
    pairs = [(a, b) for a in range(x.size) for b in range(x.size) if a != b]
    score = theta["b"][0] + sum(w * x) + sum(v[a] @ v[b] * x[a] * x[b] for a, b in pairs) / 2
    error = 1 / (1 + np.exp(-score)) - y
    found: dict[Any, Any] = {("b",): error}
    for a, key in enumerate(keys):
        found["w", key] = error * x[a]
        found["v", key] = error * sum((v[b] * x[a] * x[b] for b in range(x.size) if b != a), np.zeros(v[a].size))
    return found


def ratings_slope(theta: dict[str, Any], example: tuple[Any, Any], y: float) -> dict[Any, Any]:
    """Koren, Bell & Volinsky 2009, equation 5, without its regularization."""
    (user, film), _ = example
    p, q = theta["factors"][user], theta["factors"][film]
    mean, deviation = theta["mean"][0], theta["deviation"][0]
    score = p[0] + q[0] + p[1:] @ q[1:]
    error = 2 * (mean + deviation * score - y)
    return {
        ("mean",): error,
        ("deviation",): error * score,
        ("factors", user): error * deviation * np.array([1, *q[1:]]),
        ("factors", film): error * deviation * np.array([1, *p[1:]]),
    }


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("use", "source", "slope"),
    [
        ("factorization_machine", "tests.support.workloads.sparse_tasks:words", factorization_slope),
        ("matrix_factorization", "tests.support.workloads.models:ratings", ratings_slope),
    ],
)
def test_training_matches_a_single_process_reference(use: str, source: str, slope: Slope) -> None:
    job = Job.from_dict(
        {
            "task": {"use": use, "options": {"rank": 2, "scale": 0.3}},
            "data": {"source": source, "shards": 3, "batch_size": 10},
            "train": {"steps": 8, "dtype": "float64"},
        }
    )
    training, expected = Training(job, access=Access.unrestricted()).finish(at_once, at_once), one_process(job, slope)
    for name, value in training.theta.items():
        np.testing.assert_allclose(value, expected[name], rtol=1e-9)
    assert training.controller.store.tables is not None
    for name, contents in current_contents(training.controller.store.tables).items():
        assert contents.keys.size > 15
        for key, row in zip(contents.keys.tolist(), contents.rows, strict=True):
            np.testing.assert_allclose(row, expected[name][key], rtol=1e-9, atol=1e-14)


def train(use: str, options: dict[str, Any], data: dict[str, Any], **sections: Any) -> tuple[dict[str, Any], Any]:
    """Train in this process; return the metrics on the test data, and θ."""
    job = Job.from_dict({"task": {"use": use, "options": options}, "data": data, **sections})
    training = Training(job, access=Access.unrestricted()).finish(at_once, at_once)
    assert training.controller.store.tables is not None
    assert training.controller.statistics.stats is not None
    theta = training.theta
    for name, contents in current_contents(training.controller.store.tables).items():
        theta |= dict(zip(tensor_names(name), contents.as_rows()[:2], strict=True))
    return held_out_scores(job, theta, Encoding(job.data, training.controller.statistics.stats)), theta


@pytest.mark.long
@pytest.mark.skipif(MUSHROOMS is None, reason="the mushroom data (agaricus.txt.*) are not beside the project")
def test_ftrl_classifies_mushrooms_with_less_than_half_of_the_features() -> None:
    assert MUSHROOMS is not None
    found, theta = train(
        "sparse_logistic_regression",
        {},
        {
            "source": str(MUSHROOMS / "agaricus.txt.train"),
            "test": str(MUSHROOMS / "agaricus.txt.test"),
            "batch_size": 128,
        },
        train={"epochs": 10, "reduce": "sum"},
        optimizer={"name": "ftrl", "learning_rate": 5.0, "l1": 50.0},
    )
    assert found["test_accuracy"] >= 0.999
    assert (theta["w.rows"] == 0).mean() >= 0.5


@pytest.mark.long
def test_a_factorization_machine_learns_feature_interactions(tmp_path: Path) -> None:
    """The class depends on whether two signs agree, which needs the interaction of two features."""
    rng = np.random.default_rng(2)
    for name, rows in (("train", 600), ("test", 300)):
        a, b, noise = rng.integers(0, 2, rows), rng.integers(0, 2, rows), rng.integers(0, 20, rows)
        lines = [f"{int(p == q)} {1 + p}:1 {3 + q}:1 {5 + n}:1\n" for p, q, n in zip(a, b, noise, strict=True)]
        (tmp_path / f"{name}.svm").write_text("".join(lines))
    data = {"source": str(tmp_path / "train.svm"), "test": str(tmp_path / "test.svm"), "batch_size": 50}
    sections: dict[str, Any] = {"train": {"epochs": 15}, "optimizer": {"name": "adagrad", "learning_rate": 0.3}}
    found, _ = train("factorization_machine", {"rank": 4, "scale": 0.3}, data, **sections)
    assert found["test_accuracy"] == 1
    found, _ = train("sparse_logistic_regression", {}, data, **sections)
    assert found["test_accuracy"] < 0.7
