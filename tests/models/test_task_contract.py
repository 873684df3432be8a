from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from paramserver.models.array_values import check_finite
from paramserver.models.batches import Batch
from paramserver.models.model import initial_parameters, loss_and_gradient, metrics
from paramserver.wire.errors import ModelError

PARAMS = {"weight": np.zeros((2, 3), np.float32), "bias": np.zeros(3, np.float32)}
BATCH = Batch(np.zeros((4, 2), np.float32), np.arange(4, dtype=np.float32), classes=4)


def gradient(**changes):
    return {name: np.ones_like(value) for name, value in PARAMS.items()} | changes


def check_result(grad, loss):
    model = SimpleNamespace(loss_and_grad=lambda _params, _batch: (loss, grad))
    check_finite(loss_and_gradient(model, PARAMS, BATCH)[1])


def test_a_valid_gradient_passes_even_if_its_sum_overflows():
    check_result(gradient(), np.float32(1.5))
    check_result(gradient(bias=np.full(3, 3e38, np.float32)), 0)


@pytest.mark.parametrize(
    ("grad", "loss", "message"),
    [
        ([1, 2], 0.0, "the gradient is \\[1, 2\\] \\(list\\)"),
        (gradient(weigth=np.zeros(1)), 0.0, r"has 'weigth', which is not a parameter, did you mean 'weight'\?"),
        ({"weight": np.ones((2, 3), np.float32)}, 0.0, "lacks 'bias'; found: weight"),
        (gradient(bias=[1.0, 2.0, 3.0]), 0.0, "'bias' is .* an array is expected"),
        (gradient(weight=np.ones((3, 2), np.float32)), 0.0, r"'weight' has shape \(3, 2\).*\(2, 3\)"),
        (gradient(bias=np.ones((3, 1), np.float32)), 0.0, r"'bias' has shape \(3, 1\)"),
        (gradient(bias=np.ones(3)), 0.0, "'bias' is float64; the parameter is float32 .numpy makes float64"),
        (gradient(bias=np.ones(3, np.int32)), 0.0, "'bias' is int32; the parameter is float32"),
        (gradient(bias=np.array([0, np.nan, np.inf], np.float32)), 0.0, "'bias' holds nan; 2 of 3"),
        (gradient(bias=np.array([np.inf, -np.inf, 0], np.float32)), 0.0, "'bias' holds inf; 2 of 3"),
        (gradient(), float("nan"), "the loss is nan"),
        (gradient(), None, "the loss is None"),
        (gradient(), np.ones(3), "the loss is a float64 array"),
    ],
)
def test_an_invalid_gradient_is_refused_and_named(grad, loss, message):
    with pytest.raises(ModelError, match=message):
        check_result(grad, loss)


class OtherLibraryArray:
    """An array of another library, such as a JAX array."""

    def __init__(self, value):
        self.value = value

    def __array__(self, dtype=None, copy=None):
        return np.array(self.value, dtype)


class DLPackArray:
    """An array that other libraries can only read through DLPack."""

    def __init__(self, value):
        self.value = value

    def __dlpack__(self, **options):
        return self.value.__dlpack__(**options)

    def __dlpack_device__(self):
        return self.value.__dlpack_device__()


class OnDevice:
    """Behaves like a torch tensor on a GPU."""

    def __array__(self, dtype=None, copy=None):
        raise TypeError("can't convert cuda:0 device type tensor to numpy")


@pytest.mark.parametrize("kind", [OtherLibraryArray, DLPackArray])
def test_arrays_of_other_libraries_are_accepted(kind):
    given = {name: kind(value) for name, value in gradient().items()}
    task = SimpleNamespace(loss_and_grad=lambda _params, _batch: (np.float32(1.5), given), init=lambda *_: given)
    for found in (
        loss_and_gradient(task, PARAMS, BATCH)[1],
        initial_parameters(task, np.random.default_rng(0), BATCH),
    ):
        assert {name: type(value) for name, value in found.items()} == dict.fromkeys(PARAMS, np.ndarray)
        assert found["weight"].tolist() == np.ones((2, 3)).tolist()


def test_an_array_that_numpy_cannot_read_is_explained():
    with pytest.raises(ModelError, match=r"type OnDevice.*cuda:0.*CPU memory"):
        check_result(gradient(bias=OnDevice()), 1.5)


@pytest.mark.parametrize(
    ("result", "message"),
    [(1.0, "a pair \\(loss, gradient\\)"), ((1.0, {}, 2), "a pair")],
)
def test_a_result_that_is_not_a_pair_is_refused(result, message):
    task = SimpleNamespace(loss_and_grad=lambda _params, _batch: result)
    with pytest.raises(ModelError, match=message):
        loss_and_gradient(task, PARAMS, BATCH)


def test_an_exception_of_the_task_names_the_method_and_keeps_its_cause():
    task = SimpleNamespace(loss_and_grad=lambda params, _batch: params["wight"])
    with pytest.raises(ModelError, match="loss_and_grad raised KeyError: 'wight'") as caught:
        loss_and_gradient(task, PARAMS, BATCH)
    assert isinstance(caught.value.__cause__, KeyError)


def test_an_error_inside_a_library_names_the_calling_line_of_the_task():
    def loss_and_grad(_params, _batch):
        return np.linalg.inv(np.zeros((2, 2)))

    line = loss_and_grad.__code__.co_firstlineno + 1
    with pytest.raises(ModelError, match=rf"LinAlgError: .* \({Path(__file__).name}, line {line}\)"):
        loss_and_gradient(SimpleNamespace(loss_and_grad=loss_and_grad), PARAMS, BATCH)


def test_initial_parameters_take_the_dtype_of_the_batch():
    task = SimpleNamespace(init=lambda rng, _batch: {"w": rng.standard_normal((2, 2)).T, "n": np.int64(3)})
    params = initial_parameters(task, np.random.default_rng(0), BATCH)
    assert {value.dtype for value in params.values()} == {np.dtype(np.float32)}
    assert params["w"].flags.c_contiguous
    assert params["n"].shape == ()


@pytest.mark.parametrize(
    ("params", "message"),
    [
        (None, "init returned None"),
        ({}, "at least one array"),
        ({"w": [0.0]}, "as 'w'; an array"),
        ({"w": np.array(["a"])}, "as 'w'; an array of real numbers"),
        ({3: np.zeros(1)}, "named 3"),
        ({"w": np.array([np.nan])}, "NaN or infinity in 'w'"),
    ],
)
def test_invalid_initial_parameters_are_refused(params, message):
    task = SimpleNamespace(init=lambda _rng, _batch: params)
    with pytest.raises(ModelError, match=message):
        initial_parameters(task, np.random.default_rng(0), BATCH)


def test_metrics_come_from_the_task_or_its_predictions_or_are_empty():
    assert metrics(SimpleNamespace(metrics=lambda _p, _b: {"auc": np.float32(0.5)}), PARAMS, BATCH) == {"auc": 0.5}
    guess = SimpleNamespace(predict=lambda _p, _b: np.array([0, 1, 2, 0]))
    assert metrics(guess, PARAMS, BATCH) == {"accuracy": 0.75, "balanced_accuracy": 0.75}
    values = metrics(guess, PARAMS, Batch(BATCH.x, BATCH.y))
    assert values["rmse"] == pytest.approx(1.5)
    assert values["r2"] == pytest.approx(1 - 9 / 5)
    assert metrics(SimpleNamespace(), PARAMS, BATCH) == {}


def test_regression_on_integer_labels_is_not_scored_as_classification():
    assert BATCH.classes
    regression = SimpleNamespace(predict=lambda _p, batch: batch.y + 0.5)
    assert metrics(regression, PARAMS, BATCH)["rmse"] == pytest.approx(0.5)
    exact = SimpleNamespace(predict=lambda _p, batch: batch.y)
    assert metrics(exact, PARAMS, BATCH)["rmse"] == 0


def test_wrong_metrics_and_predictions_are_refused():
    with pytest.raises(ModelError, match="a dict of numbers"):
        metrics(SimpleNamespace(metrics=lambda _p, _b: 3), PARAMS, BATCH)
    with pytest.raises(ModelError, match=r"shape \(4, 1\)"):
        metrics(SimpleNamespace(predict=lambda _p, _b: np.zeros((4, 1))), PARAMS, BATCH)
