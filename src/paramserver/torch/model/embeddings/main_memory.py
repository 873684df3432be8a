"""Lets an embedding whose rows stay in main memory be part of a model on another device."""

from __future__ import annotations

from typing import Any

import torch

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
    if not isinstance(layer.weight, torch.Tensor):
        return None
    device = layer.weight.device
    return tuple(_moved(each, device) for each in arguments), {
        name: _moved(each, device) for name, each in named.items()
    }


def _move_output(layer: torch.nn.Module, _: Any, output: Any) -> Any:
    marker = getattr(layer, _DEVICE_BUFFER)
    return None if marker.is_cpu else _moved(output, marker.device)


def _moved(value: Any, device: torch.device) -> Any:
    return value.to(device) if isinstance(value, torch.Tensor) else value
