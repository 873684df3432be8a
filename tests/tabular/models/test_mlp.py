import numpy as np

from paramserver.models.batches import Batch
from paramserver.models.loading.model_names import load_model
from paramserver.models.model import initial_parameters, metrics


def test_tensors_have_the_documented_names_and_shapes():
    batch = Batch(np.zeros((2, 5)), np.zeros(2), classes=3)
    params = initial_parameters(load_model("mlp", {"hidden": [8, 4]}), np.random.default_rng(0), batch)
    shapes = {"w0": (5, 8), "b0": (8,), "w1": (8, 4), "b1": (4,), "w2": (4, 3), "b2": (3,)}
    assert {name: value.shape for name, value in params.items()} == shapes


def test_weights_are_initialised_with_glorot_variances():
    batch = Batch(np.zeros((1, 400)), np.zeros(1), classes=0)
    for activation in ("relu", "tanh"):
        task = load_model("mlp", {"hidden": [300], "activation": activation})
        params = initial_parameters(task, np.random.default_rng(0), batch)
        np.testing.assert_allclose(params["w0"].var(), 2 / 700, rtol=0.02)
        np.testing.assert_allclose(params["w1"].var(), 2 / 301, rtol=0.3)
        assert not params["b0"].any()


def test_values_far_from_zero_are_learnt_at_the_default_rate():
    rng = np.random.default_rng(0)
    x = rng.normal(size=(200, 3))
    batch = Batch(x, 55 + 8 * x[:, 0] + rng.normal(size=200))
    task = load_model("mlp", {"hidden": [16]})
    params = initial_parameters(task, rng, batch)
    for _ in range(200):
        _, grad = task.loss_and_grad(params, batch)
        params = {name: value - 0.1 * grad[name] for name, value in params.items()}
    assert metrics(task, params, batch)["r2"] > 0.5


def test_metrics_depend_on_the_output_type():
    batch = Batch(np.eye(3), np.arange(3.0), classes=3)
    rng = np.random.default_rng(0)
    for output, keys in (("auto", {"accuracy", "balanced_accuracy", "log_loss", "d2"}), ("value", {"rmse", "r2"})):
        task = load_model("mlp", {"hidden": [4], "output": output})
        assert set(metrics(task, initial_parameters(task, rng, batch), batch)) == keys
