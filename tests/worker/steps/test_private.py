"""No example moves the sum of a private step by more than `clip`, and batches are Poisson samples."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.models.batches import Batch
from paramserver.models.loading.model_names import load_model
from paramserver.models.model import loss_and_gradient
from paramserver.tabular.models.value_loss import LOSSES
from paramserver.worker.steps.private import clipped_sum, poisson_sample


class Mixing:
    """Mixes the examples of a batch, and draws random numbers."""

    def init(self, _rng: Any, _batch: Batch) -> dict[str, Any]:
        return {"w": np.zeros(3), "b": np.zeros(())}

    def loss(self, params: Any, batch: Batch) -> Any:
        x = (batch.x + batch.x.sum(axis=0)) * np.random.default_rng(batch.seed).normal(size=batch.x.shape)
        return np.mean((x @ params["w"] + params["b"] - batch.y) ** 2)


#: Models, and their number of classes.
MODELS = [
    *((load_model(name, {"loss": loss}), 0) for name in ("linear_regression", "mlp") for loss in LOSSES),
    *((load_model(name, {}), n) for name in ("logistic_regression", "mlp") for n in (2, 3)),
    (load_model("mlp", {"hidden": [4, 3], "activation": "tanh"}), 3),
    (load_model("logistic_regression", {"l2": 3.0}), 2),
    (load_model("mlp", {"alpha": 3.0}), 2),
    (Mixing(), 0),
]


def flat(arrays: dict[str, Any]) -> Any:
    return np.concatenate([arrays[name].ravel() for name in sorted(arrays)])


@pytest.mark.exhaustive
@pytest.mark.parametrize(("model", "classes"), MODELS)
@settings(max_examples=25)
@given(seed=st.integers(0, 2**32), n=st.integers(2, 9), scale=st.integers(-3, 6), clip=st.floats(0.01, 100))
def test_an_example_adds_its_own_clipped_gradient_and_no_more(
    model: Any, classes: int, seed: int, n: int, scale: int, clip: float
) -> None:
    rng = np.random.default_rng(seed)
    x, y, rows = rng.normal(size=(n, 3)), rng.integers(classes or 50, size=n).astype(float), np.arange(n)
    x[0] *= 10.0**scale
    batch = Batch(x, y, classes, total=100)
    params = {name: rng.normal(size=value.shape) for name, value in model.init(rng, batch).items()}
    others = clipped_sum(model, params, batch.part(slice(1, None)), rows[1:], clip)
    moved = flat(clipped_sum(model, params, batch, rows, clip)) - flat(others)
    assert np.linalg.norm(moved) <= clip * (1 + 1e-9)
    own = flat(loss_and_gradient(model, params, Batch(x[:1], y[:1], classes, place=(0, 0, 0, 0), total=100))[1])
    np.testing.assert_allclose(moved, own * clip / max(clip, np.linalg.norm(own)), atol=1e-7 * clip)


def test_each_row_is_drawn_independently_with_the_same_probability() -> None:
    key = bytes(32)
    batches = [poisson_sample(key, 0, step, 200, 0.1) for step in range(4000)]
    sizes, counts = [*map(len, batches)], np.bincount(np.concatenate(batches))
    # Both are binomial. Shuffled epochs would have no variance.
    assert (np.mean(sizes), np.var(sizes)) == (pytest.approx(20, rel=0.01), pytest.approx(18, rel=0.1))
    assert counts.var() == pytest.approx(360, rel=0.3)
    for other in (poisson_sample(key, 1, 0, 200, 0.1), poisson_sample(b"1" * 32, 0, 0, 200, 0.1)):
        assert not np.array_equal(batches[0], other)
