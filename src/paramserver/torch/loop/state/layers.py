"""The layers of the user's modules, and their plain attributes, which the loop may change."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import nn

from paramserver.torch.loop.state.digest import checksum

_BASE_ATTRIBUTES = frozenset(vars(nn.Module()))


def _custom_attributes(layer: nn.Module) -> dict[str, Any]:
    return {name: value for name, value in vars(layer).items() if name not in _BASE_ATTRIBUTES}


def _is_plain(value: object) -> bool:
    if type(value) is tuple:
        return all(map(_is_plain, value))
    is_dense = type(value) is torch.Tensor and value.layout == torch.strided  # type: ignore[attr-defined, unused-ignore]
    return (
        is_dense or value is None or type(value) in (bool, int, str) or isinstance(value, float | np.number | np.bool_)
    )


def plain_attributes(layer: nn.Module) -> dict[str, Any]:
    """Return the numbers, strings and tensors of a layer that are neither parameters nor buffers."""
    return {name: value for name, value in _custom_attributes(layer).items() if _is_plain(value)}


def other_attributes(layer: nn.Module) -> dict[str, Any]:
    """Return what a state leaves out of a layer: objects such as lists and functions, and the number of its hooks."""
    hooks = [layer._forward_hooks, layer._forward_pre_hooks, layer._backward_hooks]
    hooks += [each._backward_hooks or () for each in layer._parameters.values() if each is not None]
    others = {name: None if _is_plain(value) else value for name, value in _custom_attributes(layer).items()}
    for key, parameter in layer._parameters.items():
        others |= {f"{key}.{name}": value for name, value in getattr(parameter, "__dict__", {}).items()}
    return others | {"hooks": sum(map(len, hooks))}


def version_of(value: object) -> int:
    """Return a number that grows when a tensor is changed in place, except through `.data`."""
    return value._version if isinstance(value, torch.Tensor) and not value.is_inference() else 0


def _checksum(value: object) -> int:
    return checksum(value) if isinstance(value, torch.Tensor) and not value.is_meta else 0


class Layers:
    """Describes how the layers differ from those at `join`, so that a process can skip the code that changed them."""

    def __init__(self, modules: Mapping[str, nn.Module]) -> None:
        self._modules = modules
        self._initial_layers = self.all()
        # By id, because the hash of some layers changes with their state, as in torchmetrics.
        self._initial_paths = {id(layer): path for path, layer in self._initial_layers.items()}
        self._initial_values = {
            id(layer): {name: (value, _checksum(value)) for name, value in plain_attributes(layer).items()}
            for layer in self._initial_layers.values()
        }

    def first_checksums(self) -> dict[str, int]:
        """Return the checksums of the plain tensor attributes at `join`. These are saved only once they change."""
        firsts = (
            (path, *each)
            for path, layer in self._initial_layers.items()
            for each in self._initial_values[id(layer)].items()
        )
        return {f"{path}.{name}": number for path, name, (_, number) in firsts if number}

    def all(self) -> dict[str, nn.Module]:
        """Return each layer once, by its path, parents first."""
        seen: set[nn.Module] = set()
        return dict(each for name, module in self._modules.items() for each in module.named_modules(seen, name))

    def state(self) -> dict[str, Any]:
        """Return for each path where the layer comes from, and the attributes that have changed."""
        return {path: (self._origin(layer), self._changed_attributes(layer)) for path, layer in self.all().items()}

    def _origin(self, layer: nn.Module) -> str:
        return self._initial_paths.get(id(layer), f"a new {type(layer).__name__}")

    def _changed_attributes(self, layer: nn.Module) -> dict[str, Any]:
        """Return the attributes that have changed. A tensor that has changed in place is in a list."""
        first = self._initial_values.get(id(layer), {})
        return {
            name: [value] if name in first and first[name][0] is value else value
            for name, value in plain_attributes(layer).items()
            if name not in first or first[name][0] is not value or first[name][1] != _checksum(value)
        }

    def restore(self, state: dict[str, Any]) -> None:
        """Give the layers the attributes of a state.

        Raises:
            ValueError: if the state has other layers.
        """
        layers = self.all()
        for path in (*state, *layers):
            if path not in state or path not in layers or state[path][0] != self._origin(layers[path]):
                raise ValueError(f"the layer {path} was added, removed or replaced during the loop")
        for path, layer in layers.items():
            first = self._initial_values.get(id(layer), {})
            vars(layer).update({name: first[name][0] for name in plain_attributes(layer).keys() & first})
            for name, value in state[path][1].items():
                vars(layer)[name] = _fill_in_place(first[name][0], *value) if isinstance(value, list) else value


def _fill_in_place(tensor: torch.Tensor, values: torch.Tensor) -> torch.Tensor:
    """Give a tensor new values. An optimizer, other layers or the script may refer to it."""
    if (tensor.shape, tensor.dtype) == (values.shape, values.dtype):
        tensor.detach().copy_(values)
    else:
        tensor.data = values
    return tensor
