"""Describes PyTorch's own losses as plain data, so that a saved model can name its loss without holding code."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from torch.nn import functional

from paramserver.wire.errors import ModelError

Loss = Callable[[Any, Any], Any]

#: The only names that a description can refer to.
_CLASSES: dict[str, Any] = {
    name: each for name, each in vars(torch.nn).items() if inspect.isclass(each) and name.endswith("Loss")
}
_FUNCTIONS = {
    name: each
    for name, each in vars(functional).items()
    if name.endswith(("_loss", "cross_entropy", "cross_entropy_with_logits", "kl_div"))
}

_CUSTOM = {"name": "custom"}


def describe_loss(loss: Loss | None) -> dict[str, Any] | None:
    """Return the name and the arguments of a loss; None for None. The user's own loss is only marked as such."""
    if loss is None:
        return None
    if name := next((name for name, function in _FUNCTIONS.items() if function is loss), ""):
        return {"name": name}
    if _CLASSES.get(name := type(loss).__name__) is not type(loss):
        return _CUSTOM
    values = {key: getattr(loss, key) for key in inspect.signature(type(loss)).parameters if hasattr(loss, key)}
    tensors = {key: value for key, value in values.items() if isinstance(value, torch.Tensor)}
    arguments = {key: value for key, value in values.items() if isinstance(value, int | float | str | None)}
    if len(tensors) + len(arguments) < len(values):
        return _CUSTOM
    arrays = {key: [tensor.tolist(), tensor.dtype == torch.float64] for key, tensor in tensors.items()}
    return {"name": name, "arguments": arguments, "tensors": arrays}


def loss_from(description: Any) -> Loss | None:
    """Return the loss that an untrusted description names. Any other gives a loss that raises `ModelError`."""
    if description is None:
        return None
    # Ignore every error: this PyTorch may lack the loss or an argument, and predictions can do without them.
    with suppress(Exception):
        if (name := description["name"]) in _FUNCTIONS:
            function: Loss = _FUNCTIONS[name]
            return function
        tensors = {
            key: torch.tensor(values, dtype=torch.float64 if is_double else torch.float32)
            for key, (values, is_double) in description["tensors"].items()
        }
        instance: Loss = _CLASSES[name](**description["arguments"], **tensors)
        return instance
    return _unknown_loss


def _unknown_loss(_output: Any, _target: Any) -> Any:
    raise ModelError(
        "the model was trained with a loss of its own, which is not saved: to evaluate it, load it with "
        "model=paramserver.torch.Model(Net, loss)"
    )
