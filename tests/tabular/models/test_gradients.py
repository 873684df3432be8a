"""Every built-in gradient, compared with central differences of its loss in float64."""

from dataclasses import replace

import numpy as np
import pytest
from scipy.sparse import csr_array

from paramserver.models.batches import Batch, RowWeights
from paramserver.models.loading.model_names import load_model
from paramserver.models.model import has_out_parameter, initial_parameters, loss_and_gradient, metrics
from paramserver.wire.errors import ModelError

LABELS = {
    "values": (lambda rng, n: rng.standard_normal(n), 0),
    "0/1": (lambda rng, n: rng.integers(0, 2, n), 2),
    "-1/+1": (lambda rng, n: rng.choice([-1, 1], n), 2),
    "classes": (lambda rng, n: rng.integers(0, 4, n), 4),
}
CASES = [
    ("linear_regression", {}, "values"),
    ("linear_regression", {"l2": 0.1}, "classes"),
    ("linear_regression", {"loss": "poisson"}, "classes"),
    ("logistic_regression", {}, "0/1"),
    ("logistic_regression", {"l2": 0.1}, "-1/+1"),
    ("logistic_regression", {"l2": 0.1}, "classes"),
    ("mlp", {"hidden": [7]}, "classes"),
    ("mlp", {"hidden": [7], "l2": 0.1}, "-1/+1"),
    ("mlp", {"hidden": [5, 4], "activation": "tanh"}, "classes"),
    ("mlp", {"hidden": [5, 4]}, "values"),
    ("mlp", {"hidden": [6], "output": "value"}, "classes"),
    ("mlp", {"hidden": [6], "loss": "poisson"}, "classes"),
    ("mlp", {"hidden": []}, "classes"),
]


def make_batch(labels, dtype=np.float64, sparse=False, n=9):
    rng = np.random.default_rng(5)
    draw, classes = LABELS[labels]
    x = (rng.standard_normal((n, 6)) * (rng.random((n, 6)) < 0.6)).astype(dtype)
    return Batch(csr_array(x) if sparse else x, draw(rng, n).astype(dtype), classes)


@pytest.mark.parametrize("sparse", [False, True], ids=["dense", "csr"])
@pytest.mark.parametrize(("use", "options", "labels"), CASES)
def test_the_gradient_matches_finite_differences(use, options, labels, sparse):
    task, batch = load_model(use, options), make_batch(labels, sparse=sparse)
    rng = np.random.default_rng(1)
    params = initial_parameters(task, rng, batch)
    for value in params.values():
        value += 0.3 * rng.standard_normal(value.shape)
    _, grad = loss_and_gradient(task, params, batch)
    step = 1e-6
    for name, value in params.items():
        slope = np.empty_like(value)
        for place in np.ndindex(value.shape):
            before = value[place]
            value[place] = before + step
            above, _ = task.loss_and_grad(params, batch)
            value[place] = before - step
            below, _ = task.loss_and_grad(params, batch)
            value[place] = before
            slope[place] = (above - below) / (2 * step)
        np.testing.assert_allclose(grad[name], slope, rtol=1e-6, atol=1e-8, err_msg=name)


@pytest.mark.parametrize("sparse", [False, True], ids=["dense", "csr"])
@pytest.mark.parametrize(("use", "options", "labels"), CASES)
def test_float32_in_gives_float32_out(use, options, labels, sparse):
    task, batch = load_model(use, options), make_batch(labels, np.float32, sparse)
    params = initial_parameters(task, np.random.default_rng(1), batch)
    assert {value.dtype for value in params.values()} == {np.dtype(np.float32)}
    loss_and_gradient(task, params, batch)  # refuses any other dtype


@pytest.mark.parametrize(("use", "options", "labels"), CASES)
def test_parameters_and_batch_are_not_modified(use, options, labels):
    task, batch = load_model(use, options), make_batch(labels)
    params = initial_parameters(task, np.random.default_rng(1), batch)
    for array in (batch.x, batch.y, *params.values()):
        array.flags.writeable = False
    loss_and_gradient(task, params, batch)
    metrics(task, params, batch)


@pytest.mark.parametrize(("use", "options", "labels"), CASES)
def test_the_mean_of_partial_batches_weighted_by_size_equals_the_mean_of_the_whole_batch(use, options, labels):
    task, batch = load_model(use, options), make_batch(labels)
    params = initial_parameters(task, np.random.default_rng(1), batch)
    whole_loss, whole = loss_and_gradient(task, params, batch)
    parts = [Batch(batch.x[cut], batch.y[cut], batch.classes) for cut in (slice(0, 2), slice(2, 9))]
    results = [(part.n / batch.n, *loss_and_gradient(task, params, part)) for part in parts]
    np.testing.assert_allclose(sum(share * loss for share, loss, _ in results), whole_loss, rtol=1e-12)
    for name in params:
        combined = sum(share * grad[name] for share, _, grad in results)
        np.testing.assert_allclose(combined, whole[name], rtol=1e-10, atol=1e-14)


@pytest.mark.parametrize("sparse", [False, True], ids=["dense", "csr"])
@pytest.mark.parametrize(("use", "options", "labels"), [case for case in CASES if case[0] == "mlp"])
def test_a_gradient_written_to_given_arrays_is_bit_identical(use, options, labels, sparse):
    task, batch = load_model(use, options), make_batch(labels, np.float32, sparse)
    params = initial_parameters(task, np.random.default_rng(1), batch)
    assert has_out_parameter(task)
    out = {name: np.full_like(value, np.nan) for name, value in params.items()}
    arrays = dict(out)
    expected, own = loss_and_gradient(task, params, batch)
    loss, grad = loss_and_gradient(task, params, batch, out)
    assert loss == expected
    for name, array in arrays.items():
        assert grad[name] is array
        assert array.tobytes() == own[name].tobytes()


@pytest.mark.parametrize("sparse", [False, True], ids=["dense", "csr"])
@pytest.mark.parametrize(("use", "options", "labels"), CASES)
def test_a_row_of_weight_two_counts_as_two_rows(use, options, labels, sparse):
    task, batch = load_model(use, options), make_batch(labels, sparse=sparse)
    params = initial_parameters(task, np.random.default_rng(1), batch)
    counts = np.arange(batch.n) % 3
    rows = np.repeat(np.arange(batch.n), counts)
    repeated = Batch(batch.x[rows], batch.y[rows], batch.classes)
    weighted = replace(batch, row_weights=RowWeights(counts * batch.n / counts.sum()))
    for one, other in zip(
        loss_and_gradient(task, params, repeated)[1].values(),
        loss_and_gradient(task, params, weighted)[1].values(),
        strict=True,
    ):
        np.testing.assert_allclose(one, other, rtol=1e-9, atol=1e-12)


def test_a_model_that_ignores_row_weights_is_refused():
    class Mean:
        def init(self, rng, batch):  # noqa: ARG002
            return {"m": np.zeros(1, batch.y.dtype)}

        def loss_and_grad(self, params, batch):
            return 1.0, {"m": params["m"] - batch.y.mean()}

    batch = replace(make_batch("values"), row_weights=RowWeights(np.ones(9)))
    with pytest.raises(ModelError, match=r"batch\.weights"):
        loss_and_gradient(Mean(), {"m": np.zeros(1)}, batch)
