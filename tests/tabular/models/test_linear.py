import numpy as np
import pytest
from sklearn.linear_model import LogisticRegression, Ridge

from paramserver.models.batches import Batch
from paramserver.models.loading.model_names import load_model
from paramserver.models.model import initial_parameters, loss_and_gradient, metrics
from paramserver.wire.errors import ModelError


def descend(task, batch, rate, steps):
    params = initial_parameters(task, np.random.default_rng(0), batch)
    for _ in range(steps):
        _, grad = loss_and_gradient(task, params, batch)
        for name in params:
            params[name] -= rate * grad[name]
    return params


def test_the_l2_penalty_matches_ridge_regression():
    rng = np.random.default_rng(0)
    x, y = rng.standard_normal((40, 3)), rng.standard_normal(40)
    params = descend(load_model("linear_regression", {"l2": 0.5}), Batch(x, y), 0.1, 500)
    expected = Ridge(alpha=0.5 * 40, tol=1e-12).fit(x, y)
    np.testing.assert_allclose(params["w"], expected.coef_, rtol=1e-8)
    np.testing.assert_allclose(params["b"], expected.intercept_, rtol=1e-8)


@pytest.mark.exhaustive
@pytest.mark.parametrize("low", [0, -1])
def test_logistic_regression_agrees_with_scikit_learn_for_both_kinds_of_labels(low):
    rng = np.random.default_rng(0)
    x = rng.standard_normal((60, 3))
    y = np.where(x[:, 0] + rng.standard_normal(60) > 0, 1.0, low)
    batch = Batch(x, y, classes=2)
    # Our objective is the mean loss + l2 · ‖w‖². The default of scikit-learn is Σ losses + ½‖w‖².
    task = load_model("logistic_regression", {"l2": 1 / (2 * 60)})
    params = descend(task, batch, 1.0, 1000)
    expected = LogisticRegression(tol=1e-10).fit(x, y)
    np.testing.assert_allclose(params["w"], expected.coef_[0], rtol=1e-4)
    assert metrics(task, params, batch)["accuracy"] == expected.score(x, y)


def test_extreme_scores_neither_overflow_nor_lose_the_loss():
    batch = Batch(np.array([[1e4], [1e4]], np.float32), np.array([1, 0], np.float32), classes=2)
    params = {"w": np.ones(1, np.float32), "b": np.zeros(1, np.float32)}
    loss, grad = loss_and_gradient(load_model("logistic_regression", {}), params, batch)
    assert loss == pytest.approx(5e3)
    assert grad["w"][0] == pytest.approx(5e3)
    params = {"w": np.array([[1.0, -1.0]], np.float32), "b": np.zeros(2, np.float32)}
    loss, _ = loss_and_gradient(load_model("logistic_regression", {}), params, batch)
    assert loss == pytest.approx(1e4)


@pytest.mark.parametrize(
    ("use", "options", "classes", "message"),
    [
        ("logistic_regression", {}, 0, "found labels that are not classes"),
        ("mlp", {"output": "classes"}, 0, "found labels that are not classes"),
    ],
)
def test_labels_that_a_task_cannot_learn_are_refused(use, options, classes, message):
    batch = Batch(np.zeros((2, 1)), np.zeros(2), classes)
    with pytest.raises(ModelError, match=message):
        load_model(use, options).init(np.random.default_rng(0), batch)
