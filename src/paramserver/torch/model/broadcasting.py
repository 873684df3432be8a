"""Notices a loss that compares every output of shape (n, 1) with every label of shape (n,)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from paramserver.wire.errors import ModelError


class RefusingBroadcast(TorchFunctionMode):  # type: ignore[misc]
    """Watches the functions that a loss calls on a batch of at least two rows, while gradients are recorded.

    A pairwise loss passes, because it compares outputs with outputs, and labels with labels.

    Raises:
        ModelError: if a function broadcasts outputs, which have a gradient, against labels, which have none.
    """

    def __init__(self, rows: int) -> None:
        super().__init__()
        self._rows = rows

    def __torch_function__(
        self, function: Any, _types: Any, arguments: tuple[Any, ...] = (), named: Mapping[str, Any] | None = None
    ) -> Any:
        result = function(*arguments, **named or {})
        rows = self._rows
        tensors = [each for each in arguments if isinstance(each, torch.Tensor)]
        has_outputs = any(each.shape == (rows, 1) and each.requires_grad for each in tensors)
        has_labels = any(each.shape == (rows,) and not each.requires_grad for each in tensors)
        if not (has_outputs and has_labels):
            return result
        # Functions such as `mse_loss` broadcast, and then return the mean.
        if getattr(result, "shape", None) == (rows, rows) or getattr(function, "__name__", "").endswith("_loss"):
            raise ModelError(
                "the module returns the shape (n, 1) and the labels have the shape (n,), so the loss compares every "
                "output with every label: return output[:, 0] from the module, or use that in the loss"
            )
        return result
