"""A run warns if it has learnt nothing, and only then."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from sklearn.datasets import load_breast_cancer, load_diabetes, load_digits, load_iris

import paramserver as ps

RNG = np.random.default_rng(0)
X = RNG.normal(size=(500, 3))
Y = X[:, 0] + RNG.normal(size=500)
RARE = (RNG.random(500) < 0.02).astype(int)


def notes(model: str, data: Any, **how: Any) -> str:
    result = ps.train(model, data, run=False, **{"workers": 0, **how})
    assert result.data is not None
    return "\n".join(result.data.notes)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("model", "labels", "how", "message"),
    [
        ("linear_regression", Y, {"optimizer": "lbfgs", "steps": 5}, "not found the minimum after 5 steps"),
        ("linear_regression", Y, {"optimizer": "sgd", "learning_rate": 1.1, "epochs": 30}, "the loss has risen from"),
        ("logistic_regression", np.ones(500, int), {}, "all labels are the same"),
        ("logistic_regression", RARE, {"workers": 2}, "predicts the same for all of 500 rows"),
    ],
)
def test_the_reason_is_named(model: str, labels: Any, how: dict[str, Any], message: str) -> None:
    found = notes(model, (X, labels), **how)
    assert message in found
    assert "\n" not in found, "one line is enough"


@pytest.mark.long
@pytest.mark.parametrize("load", [load_digits, load_breast_cancer, load_iris, load_diabetes])
def test_usual_data_and_no_settings_give_no_warning(load: Any) -> None:
    data = load(return_X_y=True)
    values = load is load_diabetes
    assert not notes("linear_regression" if values else "logistic_regression", data)
    assert not notes("mlp", data, output="value" if values else "classes")
