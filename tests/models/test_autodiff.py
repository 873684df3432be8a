"""The gradient of a model that has only a loss, in plain numpy."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from paramserver.models.batches import Batch, RowWeights
from paramserver.models.model import loss_and_gradient, loss_of
from paramserver.wire.errors import ModelError

pytest.importorskip("autograd")

RANDOM = np.random.default_rng(0)
ROWS = 12
BATCH = Batch(RANDOM.normal(size=(ROWS, 3)), RANDOM.normal(size=ROWS))
PARAMS = {"w": RANDOM.normal(size=3), "m": RANDOM.normal(size=(3, 4)), "b": RANDOM.normal(size=1)}


def scores(p: Any, b: Batch) -> Any:
    return b.x @ p["m"]


def matrix(p: Any) -> Any:
    return np.eye(3) + np.outer(p["w"], p["w"])


def expit(values: Any) -> Any:
    special = pytest.importorskip("scipy.special")
    return special.expit(values)


LOSSES = {
    "mean": lambda p, b: np.mean((b.x @ p["w"] + p["b"] - b.y) ** 2),
    "sum, exp": lambda p, _: np.sum(np.exp(-p["m"])) + (p["w"] ** 2).sum(),
    "log, log1p": lambda p, b: np.log(1 + np.exp(b.x @ p["w"])).mean() + np.log1p(p["b"] ** 2)[0],
    "sqrt, abs": lambda p, b: np.sqrt(1 + scores(p, b) ** 2).mean() + np.abs(p["w"]).sum(),
    "where": lambda p, b: np.mean(np.where(b.x @ p["w"] > 0, b.x @ p["w"], 0.1 * (b.x @ p["w"]))),
    "maximum, minimum": lambda p, b: np.mean(np.maximum(scores(p, b), 0)) - np.minimum(p["w"], 0.1).sum(),
    "clip": lambda p, b: np.mean(np.clip(scores(p, b), -0.5, 0.5) ** 2),
    "indexing": lambda p, b: p["m"][1:, ::2].sum() + scores(p, b)[np.arange(ROWS), np.arange(ROWS) % 4].mean(),
    "einsum": lambda p, b: np.einsum("ni,ij,nj->", b.x, p["m"], scores(p, b)),
    "concatenate, stack": lambda p, _: (
        np.mean(np.concatenate([p["w"], p["b"]]) ** 2) + np.mean(np.stack([p["w"], p["w"] ** 2], axis=1) ** 3)
    ),
    "linalg": lambda p, _: (
        np.linalg.norm(p["m"]) + np.linalg.norm(p["m"], axis=1).sum() + np.linalg.solve(matrix(p), p["w"]).sum()
    ),
    "logaddexp": lambda p, b: np.mean(np.logaddexp(0, b.x @ p["w"])),
    "logsumexp": lambda p, b: np.mean(np.logaddexp.reduce(scores(p, b), axis=1)) + np.logaddexp.reduce(p["w"]),
    "scipy": lambda p, b: np.mean(expit(b.x @ p["w"])),
    "methods": lambda p, b: p["m"].T.reshape(-1).max() + p["m"].mean(axis=0).std() + scores(p, b).sum(axis=1).var(),
    "tanh, dot": lambda p, b: np.tanh(np.dot(b.x, p["w"])).mean() + np.dot(p["w"], p["w"]),
}


def model_of(loss: Any) -> Any:
    return SimpleNamespace(loss=loss)


@pytest.mark.parametrize("name", LOSSES)
def test_the_gradient_of_plain_numpy_matches_finite_differences(name: str) -> None:
    loss = LOSSES[name]
    value, gradient = loss_and_gradient(model_of(loss), PARAMS, BATCH)
    assert value == pytest.approx(float(loss(PARAMS, BATCH)))
    for key, array in PARAMS.items():
        for place in np.ndindex(array.shape):
            values = []
            for shift in (1e-6, -1e-6):
                moved = {each: value.copy() for each, value in PARAMS.items()}
                moved[key][place] += shift
                values.append(float(loss(moved, BATCH)))
            assert gradient[key][place] == pytest.approx((values[0] - values[1]) / 2e-6, abs=1e-6), (key, place)


def test_sparse_features_work_and_the_gradient_keeps_the_parameter_dtype() -> None:
    sparse = pytest.importorskip("scipy.sparse")
    small = {name: value.astype(np.float32) for name, value in PARAMS.items()}
    model = model_of(LOSSES["mean"])
    dense = loss_and_gradient(model, small, BATCH)[1]
    found = loss_and_gradient(model, small, Batch(sparse.csr_array(BATCH.x), BATCH.y))[1]
    assert {value.dtype for value in found.values()} == {np.dtype(np.float32)}
    assert found["w"] == pytest.approx(dense["w"], rel=1e-5)


def assigns(p: Any, _: Batch) -> Any:
    values = np.zeros(3)
    values[0] = p["w"][0]
    return values.sum()


def adds_in_place(p: Any, _: Batch) -> Any:
    values = np.zeros(3)
    values += p["w"]
    return values.sum()


@pytest.mark.parametrize(
    ("loss", "message"),
    [
        (assigns, r"cannot differentiate .*line \d+\).*assignments into arrays"),
        (adds_in_place, "cannot differentiate .*assignments into arrays"),
        (lambda p, _: float(p["b"][0]), r"cannot differentiate .*not float\(\)"),
        (lambda p, _: np.sum(np.exp(np.array([p["w"][0], p["w"][1]]))), r"Use np.where, np\.stack"),
        (lambda p, b: np.mean(np.argmax(scores(p, b), axis=1) == 0), "does not depend on the parameters"),
        (lambda p, b: (b.x @ p["w"]) ** 2, r"returned an array of shape \(12,\); one number is expected"),
        (lambda p, _: p["v"], r"\.loss raised KeyError: 'v'"),
    ],
)
def test_an_operation_without_a_gradient_is_explained(loss: Any, message: str) -> None:
    with pytest.raises(ModelError, match=message):
        loss_and_gradient(model_of(loss), PARAMS, BATCH)


def test_a_loss_that_ignores_row_weights_is_refused() -> None:
    weighted = Batch(BATCH.x, BATCH.y, row_weights=RowWeights(np.ones(ROWS)))
    for compute in (loss_and_gradient, loss_of):
        with pytest.raises(ModelError, match="weights"):
            compute(model_of(LOSSES["mean"]), PARAMS, weighted)
    model = model_of(lambda p, b: np.mean(b.weights * (b.x @ p["w"]) ** 2))
    assert loss_and_gradient(model, PARAMS, weighted)[0] > 0
