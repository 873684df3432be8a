"""Online learning, compared with the same formulas in numpy that use the gradients of `loss_and_grad`."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from scipy.sparse import csr_array

from paramserver.models.batches import Batch, RowWeights
from paramserver.models.embeddings import declared_tables, keys_of
from paramserver.models.loading.model_names import load_model
from paramserver.worker.steps.online_learning import unique_keys

CASES: list[tuple[str, dict[str, Any], int]] = [
    ("sparse_logistic_regression", {}, 2),
    ("factorization_machine", {"rank": 3, "l2": 0.1}, 2),
    ("factorization_machine", {"rank": 2}, 0),
    ("matrix_factorization", {"rank": 3, "l2": 0.1}, 0),
]


def make_batch(use: str, classes: int) -> Batch:
    rng = np.random.default_rng(3)
    y = rng.integers(0, 2, 40).astype(np.float64) if classes else rng.standard_normal(40)
    weights = RowWeights(rng.random(40))
    if use == "matrix_factorization":
        pairs = np.column_stack([rng.integers(0, 4, 40), rng.integers(4, 8, 40)]).ravel()
        return Batch(
            csr_array((np.ones(80), pairs, np.arange(0, 81, 2)), shape=(40, 8)), y, classes, None, False, weights
        )
    dense = rng.standard_normal((40, 6)) * (rng.random((40, 6)) < 0.5)
    return Batch(csr_array(dense), y, classes, None, False, weights)


def one(batch: Batch, row: int) -> Batch:
    cut = slice(row, row + 1)
    assert batch.weights is not None
    return Batch(batch.x[cut], batch.y[cut], batch.classes, None, False, RowWeights(batch.weights[cut]))


@pytest.mark.long
@pytest.mark.parametrize(("use", "options", "classes"), CASES)
def test_every_example_is_a_step_of_adagrad(use: str, options: dict[str, Any], classes: int) -> None:
    model: Any = load_model(use, options)
    batch, tables = make_batch(use, classes), declared_tables(model, learns=True)
    rng = np.random.default_rng(1)
    found = {name: unique_keys(keys) for name, keys in keys_of(model, tables, batch).items()}
    params = {name: np.array([1.0 if name == "deviation" else 0.3]) for name in model.init(rng, batch)}
    for name, (keys, _) in found.items():
        table = tables[name]
        params[name] = np.zeros((keys.size, table.dim))
        params[name][:, : table.dim - table.memory] = rng.standard_normal((keys.size, table.dim - table.memory)) / 3
    expected, losses, squares = {name: values.copy() for name, values in params.items()}, [], 1.0
    for row in range(batch.n):
        example = one(batch, row)
        keys = {name: each.ravel() for name, each in keys_of(model, tables, example).items()}
        places = {name: np.searchsorted(found[name][0], each) for name, each in keys.items()}
        visible = {name: expected[name][places[name], : t.dim - t.memory] for name, t in tables.items()}
        if use == "matrix_factorization":
            visible["factors"] = visible["factors"][None]
        seen = expected | visible
        loss, gradient = model.loss_and_grad(seen, example)
        losses.append(loss)
        for name, table in tables.items():
            width = table.dim - table.memory
            # The bias of a user or an item has a separate Adagrad accumulator.
            parts = [(0, 1, -2), (1, width, -1)] if table.memory == 2 else [(0, width, -1)]
            for place, each in zip(places[name], gradient[name].reshape(-1, width), strict=True):
                values = expected[name][place]
                for start, stop, sums in parts:
                    values[sums] += np.square(each[start:stop]).mean()
                    values[start:stop] -= 0.2 * each[start:stop] / np.sqrt(1 + values[sums])
        if "b" in gradient:
            squares += gradient["b"][0] ** 2
            expected["b"] = expected["b"] - 0.2 * gradient["b"] / np.sqrt(squares)
    loss = model.learn(params, {name: places for name, (_, places) in found.items()}, batch, 0.2)
    if not options.get("l2"):
        assert loss == pytest.approx(np.mean(losses))
    for name, values in expected.items():
        np.testing.assert_allclose(params[name], values, rtol=1e-9, atol=1e-12)
