"""Regression losses: their gradients and their invalid options."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from scipy.optimize import check_grad

from paramserver.models.batches import Batch, RowWeights
from paramserver.models.loading.model_names import load_model
from paramserver.models.model import initial_parameters, loss_and_gradient
from paramserver.wire.errors import ModelError

RNG = np.random.default_rng(3)
BATCH = Batch(RNG.normal(size=(40, 3)), RNG.gamma(2, size=40), row_weights=RowWeights(RNG.random(40)))


@pytest.mark.long
@pytest.mark.parametrize("use", ["linear_regression", "mlp"])
@pytest.mark.parametrize(
    "options", [{"loss": "huber"}, {"loss": "absolute"}, {"loss": "quantile", "quantile": 0.8}, {"loss": "poisson"}]
)
def test_the_gradient_matches_finite_differences(use: str, options: dict[str, Any]) -> None:
    model = load_model(use, options)
    start = initial_parameters(model, RNG, BATCH)

    def params(flat: Any) -> dict[str, Any]:
        parts = np.split(flat, np.cumsum([value.size for value in start.values()])[:-1])
        found = {name: part.reshape(start[name].shape) for name, part in zip(start, parts, strict=True)}
        # The lower bound of the error limit is a constant.
        return found | ({"scale": np.array([found["scale"][0], 0.01])} if "scale" in found else {})

    def slopes(flat: Any) -> Any:
        return np.concatenate([value.ravel() for value in ordered(loss_and_gradient(model, params(flat), BATCH)[1])])

    def ordered(grad: dict[str, Any]) -> list[Any]:
        return [grad[name] for name in start]

    flat = np.concatenate([value.ravel() for value in start.values()])
    flat += RNG.normal(0, 0.03, flat.size)
    assert check_grad(lambda each: loss_and_gradient(model, params(each), BATCH)[0], slopes, flat) < 1e-5


@pytest.mark.parametrize(
    ("use", "options", "message"),
    [
        ("linear_regression", {"loss": "hubr"}, "'hubr', did you mean 'huber'"),
        ("linear_regression", {"loss": "quantile", "quantile": 1}, "a number between 0 and 1"),
        ("mlp", {"quantile": 0.9}, "set loss='quantile'"),
        ("mlp", {"loss": "huber", "output": "classes"}, "is for values"),
    ],
)
def test_a_meaningless_option_is_refused(use: str, options: dict[str, Any], message: str) -> None:
    with pytest.raises(ModelError, match=message):
        load_model(use, options)


def test_poisson_refuses_negative_labels() -> None:
    model = load_model("linear_regression", {"loss": "poisson"})
    with pytest.raises(ModelError, match="labels of 0 or more, but found -1"):
        initial_parameters(model, RNG, Batch(np.ones((2, 1)), np.array([3.0, -1.0])))
