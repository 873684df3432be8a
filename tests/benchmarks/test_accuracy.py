"""The plain loop that training is compared with."""

from __future__ import annotations

import numpy as np

from benchmarks import accuracy
from paramserver.models.batches import Batch
from paramserver.models.loading.model_names import load_model


def test_the_plain_gradient_is_that_of_the_model() -> None:
    rng = np.random.default_rng(0)
    x, y = rng.random((7, 5)).astype(np.float32), rng.integers(0, 10, 7)
    model = load_model("mlp", {"hidden": [4]})
    batch = Batch(x, y.astype(np.float32), 10)
    theta = model.init(rng, batch)
    _, expected = model.loss_and_grad(theta, batch)
    names = ("w0", "b0", "w1", "b1")
    found = accuracy.gradient([theta[name] for name in names], x, y)
    for name, values in zip(names, found, strict=True):
        np.testing.assert_allclose(values, expected[name], rtol=1e-5, atol=1e-7)
