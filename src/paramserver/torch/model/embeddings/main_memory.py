"""Lets an embedding whose rows stay in main memory be part of a model on another device."""

from __future__ import annotations

from typing import Any

import torch

from paramserver.models.examples import tree_map

#: The name of an empty buffer. `Module.to` moves it, so it shows where the rest of the model is.
_DEVICE_BUFFER = "_output_device"


def connect_to_device(layer: torch.nn.Module, device: torch.device) -> None:
    """Make a layer take ids from any device, and return rows on this one, or wherever its model is moved later."""
    if not hasattr(layer, _DEVICE_BUFFER):
        layer.register_forward_pre_hook(_move_inputs, with_kwargs=True)
        layer.register_forward_hook(_move_output, prepend=True)
    layer.register_buffer(_DEVICE_BUFFER, torch.empty(0, device=device), persistent=False)


def _move_inputs(layer: torch.nn.Module, arguments: Any, named: Any) -> Any:
    # A stand-in takes ids from any device by itself.
    return _moved((arguments, named), layer.weight.device) if isinstance(layer.weight, torch.Tensor) else None


def _move_output(layer: torch.nn.Module, _: Any, output: Any) -> Any:
    marker = getattr(layer, _DEVICE_BUFFER)
    return None if marker.is_cpu else _moved(output, marker.device)


def _moved(tree: Any, device: torch.device) -> Any:
    return tree_map(lambda each: each.to(device) if isinstance(each, torch.Tensor) else each, tree)
