"""Optimizers have the names, settings and defaults of optax."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import pytest

jax = pytest.importorskip("jax", reason="needs JAX: make test-all")

import paramserver as ps  # noqa: E402
from paramserver.jax import train  # noqa: E402

RNG = np.random.default_rng(0)
X, Y = RNG.normal(size=(60, 5)).astype(np.float32), RNG.normal(size=60).astype(np.float32)
START = {"w": np.ones(5, np.float32)}
#: All examples in every step, so that their order does not matter.
FULL_BATCH: dict[str, Any] = {"batch_size": 0, "shards": 1, "steps": 5, "workers": 0}


class GradientTransformation(NamedTuple):
    """What the functions of optax return."""

    init: Any
    update: Any


def loss(params: Any, x: Any, y: Any) -> Any:
    return ((x @ params["w"] - y) ** 2).mean()


@pytest.mark.parametrize(
    ("settings", "b1", "decay"), [({}, 0.9, 1e-4), ({"beta1": 0.5, "weight_decay": 0.1}, 0.5, 0.1)]
)
def test_adamw_matches_optax(settings: dict[str, float], b1: float, decay: float) -> None:
    trained, _ = train(loss, START, (X, Y), optimizer="adamw", learning_rate=0.1, **settings, **FULL_BATCH)
    w, mean, square = START["w"].astype(float), np.zeros(5), np.zeros(5)
    for step in range(1, 6):
        gradient = 2 * X.T @ (X @ w - Y) / len(Y)
        mean, square = b1 * mean + (1 - b1) * gradient, 0.999 * square + 0.001 * gradient**2
        scaled = mean / (1 - b1**step) / (np.sqrt(square / (1 - 0.999**step)) + 1e-8)
        w -= 0.1 * (scaled + decay * w)
    np.testing.assert_allclose(trained["w"], w, atol=1e-5)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"optimizer": GradientTransformation(None, None)}, "cannot be read: give its name and settings, such as"),
        ({"optimizer": [GradientTransformation(None, None)] * 2}, r"for a GAN, write your own loop with ps\.connect"),
        ({"b1": 0.5}, "unknown setting 'b1': use beta1 and beta2"),
        ({"lr": 0.1, "learning_rate": 0.2}, "lr and learning_rate are the same setting"),
        ({"optimizer": "AdamW"}, "did you mean 'adamw'"),
        ({"learning_rate": lambda step: 0.1 / step}, "learning_rate is a function, .* schedule='cosine'"),
    ],
)
def test_an_invalid_setting_is_refused_with_a_short_message(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ps.RequestError, match=message) as raised:
        train(loss, START, (X, Y), **settings, **FULL_BATCH)
    assert "\n" not in str(raised.value)
