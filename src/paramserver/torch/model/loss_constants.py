"""Brings the constants of a loss, such as its class weights, to the device on which the module computes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from paramserver.models.examples import tree_leaves, tree_map


class MovingConstants(TorchFunctionMode):  # type: ignore[misc]
    """Repeats an operation that has refused tensors of two devices, with all of them on this one.

    `Module.to` cannot reach a tensor that a function or a `functools.partial` holds. Operations that succeed are left
    alone, because some need an argument on the CPU.
    """

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self._device = device

    def __torch_function__(
        self, function: Any, _types: Any, arguments: tuple[Any, ...] = (), named: Mapping[str, Any] | None = None
    ) -> Any:
        try:
            return function(*arguments, **(named or {}))
        except RuntimeError:
            devices = {each.device for each in tree_leaves((arguments, named)) if isinstance(each, torch.Tensor)}
            if len(devices) < 2 or self._would_write_to_copy(function, arguments, named or {}):
                raise
        return function(*tree_map(self._moved, arguments), **tree_map(self._moved, named or {}))

    def _would_write_to_copy(self, function: Any, arguments: tuple[Any, ...], named: Mapping[str, Any]) -> bool:
        name = getattr(function, "__name__", "")
        is_in_place = name.startswith(("__i", "__set")) or (name.endswith("_") and not name.endswith("__"))
        written = arguments[0] if is_in_place and arguments else named.get("out")
        return isinstance(written, torch.Tensor) and written.device != self._device

    def _moved(self, value: Any) -> Any:
        return value.to(self._device) if isinstance(value, torch.Tensor) else value
