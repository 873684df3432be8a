"""The running statistics of a module stay valid with many workers outside `sync`."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import paramserver as ps

torch = pytest.importorskip("torch")


@pytest.mark.parametrize(
    "settings", [{"mode": "async"}, {"mode": "ssp", "local_steps": 2}, {"mode": "async", "max_delay": 30}]
)
def test_a_tiny_variance_is_found_by_24_workers(settings: dict[str, Any]) -> None:
    from paramserver.torch import Model

    x = torch.randn(960, 2, generator=torch.Generator().manual_seed(0)) / 100
    # Class weights give the loss a denominator, by which a push is multiplied.
    model = Model(
        lambda: torch.nn.Sequential(torch.nn.BatchNorm1d(2, momentum=1.0), torch.nn.Linear(2, 2)),
        torch.nn.CrossEntropyLoss(torch.tensor([1.0, 3.0])),
    )
    settings = {"batch_size": 0, "steps": 4, "shards": 24, "learning_rate": 0.001, **settings}
    result = ps.simulate(model, (x, (x[:, 0] > 0).long()), workers=[1] * 24, **settings)
    np.testing.assert_allclose(result.theta["0.running_var"], x.var(0), rtol=0.1)
