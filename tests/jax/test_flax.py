"""A network of Flax trains as in a plain loop with optax."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

jax, optax, nn = (
    pytest.importorskip(name, reason="needs JAX: make test-all") for name in ("jax", "optax", "flax.linen")
)

from paramserver.jax import train  # noqa: E402


@pytest.mark.long
def test_a_network_on_two_workers_has_the_parameters_of_a_plain_loop() -> None:
    x = np.random.default_rng(0).normal(size=(120, 5)).astype(np.float32)
    y = (x[:, 0] > x[:, 1]).astype(np.int32)
    net = nn.Sequential([nn.Dense(8), nn.tanh, nn.Dense(2)])
    params = net.init(jax.random.key(0), x)

    def loss(params: Any, x: Any, y: Any) -> Any:
        return optax.softmax_cross_entropy_with_integer_labels(net.apply(params, x), y).mean()

    trained, _ = train(loss, params, (x, y), optimizer="adamw", learning_rate=0.01, batch_size=0, steps=20, workers=2)
    optimizer, gradient = optax.adamw(0.01), jax.jit(jax.grad(loss))
    state = optimizer.init(params)
    for _ in range(20):
        updates, state = optimizer.update(gradient(params, x, y), state, params)
        params = optax.apply_updates(params, updates)
    jax.tree.map(lambda ours, theirs: np.testing.assert_allclose(ours, theirs, atol=1e-4), trained, params)
