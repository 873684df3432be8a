"""A PyTorch module learns the given labels, not their indices among the labels that occur."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make frameworks")

from tests.torch.on_server import train  # noqa: E402

RNG = np.random.default_rng(0)


@pytest.mark.parametrize("labels", [[1, 2, 3], [2, 5, 9]])
@pytest.mark.parametrize("kind", [np.asarray, torch.tensor])
def test_classes_that_do_not_start_at_0_are_learnt(labels: list[int], kind: Any) -> None:
    y = np.array(labels)[np.arange(240) % 3]
    x = (np.eye(10)[y] + RNG.normal(0, 0.05, (240, 10))).astype(np.float32)
    module = torch.nn.Linear(10, 10)
    data = kind(x), kind(y)
    result = train(module, torch.nn.CrossEntropyLoss(), data, test=data, steps=100, learning_rate=0.1, workers=0)
    assert (module(torch.tensor(x)).argmax(1).numpy() == y).all()
    assert (result.predict(x) == y).all()
    assert result.metrics["test_accuracy"] == 1
