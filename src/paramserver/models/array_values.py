"""Converts and checks the arrays and losses that a user's code returns, whichever library they come from."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np

from paramserver.wire.errors import ModelError, NotFinite
from paramserver.wire.tensors.layout import Array, Layout, is_finite


def as_numpy(value: Any) -> Any:
    """Convert a JAX array, a torch tensor or a similar array to a numpy array. Return anything else unchanged."""
    if isinstance(value, np.ndarray | np.generic):
        return value
    try:
        if hasattr(value, "__array__"):
            return np.asarray(value)
        return np.from_dlpack(value) if hasattr(value, "__dlpack__") else value
    except Exception as error:
        raise ModelError(
            f"an array of type {type(value).__name__} cannot be converted to a numpy array: {error}. Return it "
            "detached and in CPU memory"
        ) from error


def as_float(value: Any) -> float:
    """Convert a number or an array with one value to a float."""
    # Prefer `__float__`: a torch tensor that requires a gradient converts to a float, but not to a numpy array.
    return float(value if hasattr(value, "__float__") else as_numpy(value))


def check_finite(grad: Mapping[str, Array], where: str = "") -> None:
    """Check the values of a gradient.

    Raises:
        NotFinite: naming the tensor, if a value is NaN or infinite.
    """
    for name, value in grad.items():
        values = np.asarray(value)
        if not is_finite(values):
            wrong = values[~np.isfinite(values)]
            counts = f"{wrong.size} of {values.size} values are not finite"
            raise NotFinite(f"{where}gradient {name!r} holds {wrong[0]}; {counts}")


def check_flat(flat: Array, layout: Layout, where: str) -> None:
    """Check the values of a gradient as one vector, which is faster than tensor by tensor.

    Raises:
        NotFinite: naming the tensor, if a value is NaN or infinite.
    """
    if not is_finite(flat):
        check_finite(layout.views(flat), where)


def checked_loss(loss: Any) -> float:
    """Return a loss as a float, after checking that it is a finite number."""
    try:
        value = as_float(loss)
    except (TypeError, ValueError):
        raise ModelError(f"the loss is {describe(loss)}; a number is expected") from None
    if not math.isfinite(value):
        raise NotFinite(f"the loss is {value}; a finite number is expected")
    return value


def describe(value: Any) -> str:
    """Describe a returned value in an error message."""
    if isinstance(value, np.ndarray | np.generic):
        return f"a {value.dtype} array of shape {value.shape}"
    text = repr(value)
    return f"{text[:60]}{'…' if len(text) > 60 else ''} ({type(value).__name__})"
