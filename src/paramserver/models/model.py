"""The methods that a model must have, and the checks on what they return."""

from __future__ import annotations

import inspect
import math
from typing import Any, NamedTuple, Protocol, TypeAlias

import numpy as np
from numpy.typing import NDArray

from paramserver.models import autodiff
from paramserver.models.array_values import as_float, as_numpy, checked_loss, describe
from paramserver.models.batches import Batch
from paramserver.models.framework_model import reads_examples
from paramserver.models.loading.error_text import describe_error
from paramserver.models.scores import Scores, accuracy, probabilistic, regression
from paramserver.wire.errors import ModelError, NotFinite, ParamserverError, did_you_mean
from paramserver.wire.tensors.layout import is_finite

#: Tensors by name.
Params: TypeAlias = dict[str, NDArray[Any]]


class Layer(NamedTuple):
    """A fully connected layer, `inputs` · weight + bias, after back-propagation."""

    #: Name of the tensor.
    weight: str
    bias: str
    #: Shape (n, inputs).
    inputs: Any
    #: Gradient of the mean loss with respect to the outputs, shape (n, outputs), or (n,) for a single output.
    delta: NDArray[Any]


class Model(Protocol):
    """A model that you write: its initial parameters, and its loss and gradient.

    `params` has arrays by name, with the shapes that `init` returned and the job's dtype, float32 or float64. A batch
    has n examples. A model may have more methods:

    - `loss(params, batch)` returns the mean loss in plain numpy. If a model has no `loss_and_grad`, autograd
      computes the gradient of this loss.
    - `predict(params, batch)` returns class numbers (integers) or values (floats), with the shape of `batch.y`.
    - `predict_proba(params, batch)` returns the probability of each class, floats of shape (n, classes).
    - `metrics(params, batch)` returns scores by name, and should respect `batch.weights`. Without this method, the
      predictions are scored.
    - `score_values(predicted, batch)` scores the floats that `predict` has returned. Its scores replace rmse and r2.
    - `without_penalties()` returns the model whose loss is reported on validation and test data.
    - `classifies(batch)` returns whether the labels are classes.
    - `curvature(params, batch)` returns the second derivative of the loss for each parameter, with the names, shapes
      and dtype of `params`. With `optimizer.curvature = true`, the optimizer `lbfgs` then takes fewer steps.
    - `max_curvature(params, batch)` returns the largest eigenvalue of the Hessian, for `optimizer.limit_rate = true`.
    - `learn(params, places, batch, learning_rate)` takes the local steps of a model with embedding tables: it changes
      `params` in place, and returns the mean loss. Each table has the shape (distinct keys, dim) there, and `places`
      has the row of each key, int32, with the shape of the keys. Only for `train.local_update = "difference"`.
    - `dense_layers(params, batch)` returns a `Layer` for each layer, or None unless they make up the whole gradient. A
      private job then clips the examples without computing their gradients one by one. ε holds only if each row of a
      layer depends on its own example alone.
    - `averaged` names the parameters that `optimizer.groups` must average, see `TensorGroup`.
    - `tables()` returns a `Table` for each embedding table, and `keys(batch)` the keys that a batch needs in each:
      int64, of any shape. In `params` and in the gradient, a table has the shape `(*keys.shape, dim)`. See
      docs/extending.md#embedding-tables.

    A step must not change the state of the model: two workers must compute the same gradient from the same parameters
    and batch. A worker calls one method at a time, but not always from the same thread.

    Example:
        >>> import numpy as np
        >>> import paramserver as ps
        >>> class Mean:
        ...     def init(self, rng, batch):
        ...         return {"mean": np.zeros(1)}
        ...
        ...     def loss_and_grad(self, params, batch):
        ...         error = params["mean"] - batch.y
        ...         return np.mean(error**2), {"mean": 2 * error.mean(keepdims=True)}
        >>> X = np.linspace(-1, 1, 40).reshape(40, 1)
        >>> y = 2 * X[:, 0] + 1
        >>> result = ps.train(Mean(), (X, y), optimizer="sgd", learning_rate=0.25, batch_size=0, steps=20, workers=0)
        >>> print(result.theta["mean"].round(2))
        [1.]
    """

    def init(self, rng: np.random.Generator, batch: Batch) -> Params:
        """Return the initial parameters.

        Args:
            rng: seeded with the job's seed.
            batch: the first batch, which shows the number of features and classes, and the dtype.

        Returns:
            Arrays of real numbers by name, of any shapes. They are converted to the job's dtype.
        """

    def loss_and_grad(self, params: Params, batch: Batch) -> tuple[float, Params]:
        """Return the mean loss over the batch and its gradient.

        An optional third parameter `out` holds arrays like `params`: write the gradient there and return them, which
        saves a copy.

        Args:
            params: the parameters by name, read-only.
            batch: the examples.

        Returns:
            The loss, and arrays with the names, shapes and dtypes of `params`: numpy or JAX arrays, torch tensors, or
            any objects with `__array__` or `__dlpack__`.
        """


def initial_parameters(model: Model, rng: np.random.Generator, batch: Batch) -> Params:
    """Return the initial parameters of a model in the dtype of the batch.

    Raises:
        ModelError: if `init` fails or returns anything but finite real arrays by name.
    """
    params = call(model, "init", rng, batch)
    # A PyTorch module may consist of embedding tables that start empty.
    may_be_empty = reads_examples(model) and hasattr(model, "tables")
    if not isinstance(params, dict) or not (params or may_be_empty):
        raise ModelError(f"init returned {describe(params)}; a dict of at least one array is expected")
    params = {name: as_numpy(value) for name, value in params.items()}
    for name, value in params.items():
        if not isinstance(name, str) or not name:
            raise ModelError(f"init returned a tensor named {name!r}; a non-empty string is expected")
        if not isinstance(value, np.ndarray | np.generic) or value.dtype.kind not in "iuf":
            raise ModelError(f"init returned {describe(value)} as {name!r}; an array of real numbers is expected")
        if not is_finite(np.asarray(value)):
            raise ModelError(f"init returned NaN or infinity in {name!r}")
    # Copy the arrays, since the model may keep references to them; framework models already return copies. Pop each
    # tensor so that it can be freed before the next one is converted.
    convert = np.asarray if reads_examples(model) else np.array
    return {name: convert(params.pop(name), dtype=batch.y.dtype, order="C") for name in [*params]}


def check_predictions(model: Model, params: Params, batch: Batch) -> None:
    """Check that the model predicts one label for each label of the batch, if it has a method `predict`.

    Otherwise numpy may compare every prediction with every label, and the loss would be wrong without an error.

    Raises:
        ModelError: if the shapes differ.
    """
    if not hasattr(model, "predict") or reads_examples(model):
        return
    shape = np.shape(as_numpy(call(model, "predict", params, batch)))
    if shape != batch.y.shape:
        raise ModelError(
            f"predict returned shape {shape} for labels of shape {batch.y.shape}; the shapes must be the same, or the "
            "loss compares every prediction with every label"
        )


def classifies(model: Model, batch: Batch) -> bool:
    """Return whether a model declares that the labels are classes."""
    return hasattr(model, "classifies") and bool(call(model, "classifies", batch))


def loss_unit(model: Model, batch: Batch) -> float:
    """Return the factor that converts a model's loss to the unit of the labels; see `data.standardize_label`.

    Raises:
        ModelError: if the labels are standardised, but the model cannot learn them in that form.
    """
    if batch.label_scaling is None:
        return 1.0
    if not hasattr(model, "loss_unit"):
        raise ModelError(
            f"standardize_label is for linear_regression and mlp, but the model is {type(model).__name__}: leave it "
            "out, and scale the labels yourself if they need it"
        )
    return float(call(model, "loss_unit", batch))


def has_loss(model: Model) -> bool:
    """Return whether a model can compute its own gradients."""
    return any(callable(getattr(model, method, None)) for method in ("loss", "loss_and_grad"))


def has_out_parameter(model: Model) -> bool:
    """Return whether the model's `loss_and_grad` has the optional parameter `out`."""
    return hasattr(model, "loss_and_grad") and "out" in inspect.signature(model.loss_and_grad).parameters


def loss_and_gradient(model: Model, params: Params, batch: Batch, out: Params | None = None) -> tuple[float, Params]:
    """Return a model's loss and gradient, with names, shapes and dtypes checked. `out` needs `has_out_parameter`.

    The values may still be NaN or infinite: the server checks them.

    Raises:
        ModelError: if the model has neither `loss_and_grad` nor `loss`, or they fail or return something wrong.
    """
    if not has_loss(model):
        raise ModelError(f"{type(model).__name__} has no method 'loss' or 'loss_and_grad'")
    if hasattr(model, "loss_and_grad"):
        arguments = (params, batch) if out is None else (params, batch, out)
        result = call(model, "loss_and_grad", *arguments)
    else:
        try:
            result = autodiff.loss_and_grad(model, params, batch)
        except ParamserverError:
            raise
        except Exception as error:
            raise _failure(model, "loss", error) from error
    if not isinstance(result, tuple) or len(result) != 2:
        raise ModelError(f"loss_and_grad returned {describe(result)}; a pair (loss, gradient) is expected")
    gradient = _checked_arrays(params, result[1])
    loss = checked_loss(result[0])
    _check_weights(batch)
    return loss, gradient


def curvature(model: Model, params: Params, batch: Batch) -> Params:
    """Return the second derivative of a model's loss with respect to each parameter, for `optimizer.curvature`.

    Raises:
        ModelError: if the model has no such method, or it fails or returns something wrong.
    """
    if not hasattr(model, "curvature"):
        raise ModelError(
            f"optimizer.curvature = true needs a model with the method 'curvature', which {type(model).__name__} lacks"
        )
    return _checked_arrays(params, call(model, "curvature", params, batch))


def _check_weights(batch: Batch) -> None:
    """Refuse a loss that was computed without the weights of the examples."""
    if batch.row_weights is not None and not batch.row_weights.were_read:
        raise ModelError(
            "the data have weights, but the model ignores them: multiply the loss of each example by its "
            "batch.weights, or remove data.weight"
        )


def loss_of(model: Model, params: Params, batch: Batch) -> float:
    """Return the mean loss of a model over a batch, without penalties, using its `loss` method if it has one.

    Raises:
        ModelError: if the method fails.
        NotFinite: if the loss is NaN or infinite.
    """
    if hasattr(model, "without_penalties"):
        model = call(model, "without_penalties")
    # `loss` may be an option instead of a method, as in the factorization machine.
    if not callable(getattr(model, "loss", None)):
        return loss_unit(model, batch) * loss_and_gradient(model, params, batch)[0]
    loss = checked_loss(call(model, "loss", params, batch))
    _check_weights(batch)
    return loss


def _checked_arrays(params: Params, grad: Any) -> Params:
    """Return a gradient as numpy arrays, after checking that it has the names, shapes and dtypes of `params`."""
    if not isinstance(grad, dict):
        raise ModelError(f"the gradient is {describe(grad)}; a dict of arrays is expected")
    arrays = {name: as_numpy(value) for name, value in grad.items()}
    for name in grad:
        if name not in params:
            hint = did_you_mean(str(name), params) or "."
            raise ModelError(f"the gradient has {name!r}, which is not a parameter{hint} Allowed: {', '.join(params)}")
    for name, param in params.items():
        if name not in grad:
            raise ModelError(f"the gradient lacks {name!r}; found: {', '.join(grad) or 'nothing'}")
        _check_tensor(name, arrays[name], param)
    return arrays


def evaluate(model: Model, params: Params, batch: Batch) -> tuple[float, Scores]:
    """Return the mean loss over a batch, NaN if it is not finite, and the metrics of the model.

    Raises:
        ModelError: if the model fails.
    """
    if reads_examples(model):
        scores: tuple[float, Scores] = call(model, "evaluate", params, batch)
        return scores
    try:
        loss = loss_of(model, params, batch)
    except NotFinite:
        loss = math.nan
    return loss, metrics(model, params, batch)


def has_custom_scores(model: Model) -> bool:
    """Return whether a model computes scores itself. Those cannot be added up, so it needs all rows in one batch."""
    if reads_examples(model):
        return model.has_custom_scores()
    score_values = getattr(model, "score_values", regression)
    return hasattr(model, "metrics") or not score_values.__module__.startswith("paramserver.")


def metrics(model: Model, params: Params, batch: Batch) -> Scores:
    """Return the result of the model's `metrics`, or else the scores of its `predict`, or {} if it has neither.

    Integers that are predicted for class labels are scored by accuracy, and with `predict_proba` also by log loss and
    the area under the curve. Other predictions are scored by rmse and r2.

    Raises:
        ModelError: if `metrics` or `predict` fails or returns something wrong.
    """
    if hasattr(model, "metrics"):
        result = call(model, "metrics", params, batch)
        try:
            return Scores({str(name): as_float(value) for name, value in result.items()})
        except (AttributeError, TypeError, ValueError):
            raise ModelError(f"metrics returned {describe(result)}; a dict of numbers is expected") from None
    if hasattr(model, "predict"):
        predicted = np.asarray(call(model, "predict", params, batch))
        if predicted.shape != batch.y.shape:
            raise ModelError(f"predict returned shape {predicted.shape}; {batch.y.shape} is expected")
        # Whole-number labels may be classes or values. The dtype of the predictions decides.
        if predicted.dtype.kind not in "biu" or not (batch.classes or classifies(model, batch)):
            value_scores = getattr(model, "score_values", regression)(predicted, batch)
            return value_scores if isinstance(value_scores, Scores) else Scores(value_scores)
        scores = accuracy(predicted, batch)
        if hasattr(model, "predict_proba"):
            probabilities = np.asarray(call(model, "predict_proba", params, batch))
            if probabilities.ndim != 2 or len(probabilities) != batch.n:
                raise ModelError(
                    f"predict_proba returned shape {probabilities.shape}; ({batch.n}, classes) is expected"
                )
            scores = scores | probabilistic(probabilities, batch)
        return scores
    return Scores({})


def _check_tensor(name: str, value: Any, param: NDArray[Any]) -> None:
    if not isinstance(value, np.ndarray | np.generic):
        raise ModelError(f"gradient {name!r} is {describe(value)}; an array is expected")
    if value.shape != param.shape:
        raise ModelError(f"gradient {name!r} has shape {value.shape}; the parameter has {param.shape}")
    if value.dtype != param.dtype:
        why = " (numpy makes float64 of float32 with float64 or int64 arrays)" if value.dtype == np.float64 else ""
        raise ModelError(f"gradient {name!r} is {value.dtype}; the parameter is {param.dtype}{why}")


def call(model: Model, method: str, *arguments: Any) -> Any:
    """Call a method of a model.

    Raises:
        ModelError: if it fails, with the type, text and line of the error.
    """
    try:
        return getattr(model, method)(*arguments)
    except ParamserverError:
        raise
    except Exception as error:
        raise _failure(model, method, error) from error


def _failure(model: Model, method: str, error: Exception) -> ModelError:
    return ModelError(f"{type(model).__name__}.{method} raised {describe_error(error)}")
