"""Differentiates a model that has only a loss, using autograd (https://github.com/HIPS/autograd).

The loss is plain numpy. autograd calls it with boxes instead of the parameters, and records all operations on them.
When a numpy function gets a box as an argument, numpy calls the box instead, through the protocols
`__array_ufunc__` and `__array_function__` (NEP 13 and NEP 18). autograd implements only the first, so this module adds
the second.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from importlib import import_module
from typing import Any

import numpy as np

from paramserver.models.batches import Batch
from paramserver.models.loading.error_text import describe_error
from paramserver.wire.errors import ModelError

_ADVICE = (
    "It supports numpy functions, but not float(), other libraries, or assignments into arrays, such as a[i] = b "
    "and a += b. Use np.where, np.stack, np.concatenate or np.logaddexp.reduce instead, or write the method "
    "loss_and_grad"
)


def loss_and_grad(model: Any, params: Mapping[str, Any], batch: Batch) -> tuple[float, dict[str, Any]]:
    """Return the loss of a model, and its gradient in the dtypes of the parameters.

    Raises:
        ModelError: if autograd cannot differentiate the loss, or the loss does not depend on the parameters.
        Exception: any error that the loss itself raises.
    """
    make_vjp, vspace, is_box, multiply = _autograd()
    if not isinstance(batch.x, np.ndarray):
        kind: Any = type(batch.x)
        batch = dataclasses.replace(batch, x=_differentiable_sparse_type(kind, is_box, multiply)(batch.x))

    def loss(values: Any) -> Any:
        result = model.loss({name: values[index] for index, name in enumerate(params)}, batch)
        if not is_box(result):
            raise _Independent
        return result

    name = type(model).__name__
    try:
        pull_back, value = make_vjp(loss, tuple(params.values()))
        if np.size(value) == 1:
            gradient = pull_back(vspace(value).ones())
    except _Independent:
        raise ModelError(
            f"{name}.loss does not depend on the parameters, so it has no gradient. Functions such as argmax, round "
            "and comparisons have none"
        ) from None
    except Exception as error:
        # Rerun the loss without autograd, so that an error in the loss itself is raised unchanged.
        model.loss(params, batch)
        raise ModelError(f"autograd cannot differentiate {name}.loss: {describe_error(error)}. {_ADVICE}") from error
    if np.size(value) != 1:
        raise ModelError(f"{name}.loss returned an array of shape {np.shape(value)}; one number is expected: its mean")
    return float(np.reshape(value, ())), {
        key: np.asarray(part, dtype=param.dtype) for (key, param), part in zip(params.items(), gradient, strict=True)
    }


class _Independent(Exception):
    """The loss does not depend on the parameters."""


@cache
def _autograd() -> tuple[Callable[..., Any], Callable[..., Any], Callable[..., bool], Callable[..., Any]]:
    """Import autograd, and let numpy functions accept its boxes."""
    import autograd.numpy as wrapped
    from autograd.core import make_vjp, vspace
    from autograd.extend import defvjp, primitive
    from autograd.numpy.numpy_boxes import ArrayBox
    from autograd.tracer import isbox, trace_primitives_map

    namespaces = {"numpy": wrapped, "numpy.linalg": wrapped.linalg, "numpy.fft": wrapped.fft}

    def array_function(
        _: Any, function: Callable[..., Any], _types: Iterable[type], arguments: Any, named: Mapping[str, Any]
    ) -> Any:
        autograd_function = getattr(namespaces.get(function.__module__), function.__name__, None)
        return NotImplemented if autograd_function is None else autograd_function(*arguments, **named)

    original_array_ufunc = ArrayBox.__array_ufunc__

    def log_sum_exp(values: Any, axis: Any = 0, keepdims: bool = False) -> Any:
        largest = wrapped.max(values, axis=axis, keepdims=True)
        total = largest + wrapped.log(wrapped.sum(wrapped.exp(values - largest), axis=axis, keepdims=True))
        return total if keepdims else wrapped.sum(total, axis=axis)

    reductions: dict[Any, Callable[..., Any]] = {
        np.add: wrapped.sum,
        np.multiply: wrapped.prod,
        np.maximum: wrapped.max,
        np.minimum: wrapped.min,
        np.logaddexp: log_sum_exp,
    }

    def array_ufunc(self: Any, function: np.ufunc, method: str, *arguments: Any, **named: Any) -> Any:
        if function not in trace_primitives_map and "scipy.special" in sys.modules:
            # This import tells autograd about the functions of scipy.
            import_module("autograd.scipy.special")
        if method == "reduce" and function in reductions:
            return reductions[function](*arguments, **{"axis": 0} | named)
        return original_array_ufunc(self, function, method, *arguments, **named)

    ArrayBox.__array_function__ = array_function
    ArrayBox.__array_ufunc__ = array_ufunc

    @primitive  # type: ignore[untyped-decorator]
    def multiply(sparse: Any, dense: Any) -> Any:
        return sparse @ dense

    defvjp(multiply, lambda _result, sparse, _dense: lambda gradient: sparse.T @ gradient, argnums=(1,))
    return make_vjp, vspace, isbox, multiply


@cache
def _differentiable_sparse_type(kind: Any, is_box: Callable[..., bool], multiply: Callable[..., Any]) -> type:
    """Return a subclass of a sparse array type whose product with a box can be differentiated."""

    def matmul(self: Any, other: Any) -> Any:
        return multiply(kind(self), other) if is_box(other) else kind.__matmul__(self, other)

    return type(kind.__name__, (kind,), {"__matmul__": matmul})
