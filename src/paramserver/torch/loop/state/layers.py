"""The layers of the user's modules, which the loop may change: their structure, and their plain attributes."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from paramserver.models.loading.import_path import is_installed
from paramserver.torch.loop.state.digest import checksum
from paramserver.torch.loop.state.state_file import dumps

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
        """Return for each path where the layer comes from, its children, and the attributes that have changed."""
        layers = self.all()
        state: dict[str, Any] = {}
        paths = {id(layer): path for path, layer in layers.items()}
        for path, layer in layers.items():
            children = {name: paths.get(id(child)) for name, child in layer._modules.items()}
            if id(layer) in self._initial_paths:
                state[path] = self._initial_paths[id(layer)], children, self._changed_attributes(layer)
            else:
                state[path] = [type(layer).__module__, type(layer).__qualname__], children, _all_attributes(layer)
        return state

    def _changed_attributes(self, layer: nn.Module) -> dict[str, Any]:
        """Return the attributes that have changed. A tensor that has changed in place is in a list."""
        first = self._initial_values[id(layer)]
        return {
            name: [value] if name in first and first[name][0] is value else value
            for name, value in plain_attributes(layer).items()
            if name not in first or first[name][0] is not value or first[name][1] != _checksum(value)
        }

    def restore(self, state: dict[str, Any]) -> None:
        """Give the modules the structure of a state. New layers have no tensors yet.

        Raises:
            ValueError: if a layer cannot be created.
        """
        current_layers = self.all()
        layers: dict[str, Any] = {}
        for path, (origin, _, attributes) in state.items():
            if isinstance(origin, str):
                layer = self._initial_layers[origin]
                first = self._initial_values[id(layer)]
                vars(layer).update({name: first[name][0] for name in plain_attributes(layer).keys() & first})
                for name, value in attributes.items():
                    vars(layer)[name] = _fill_in_place(first[name][0], *value) if isinstance(value, list) else value
            else:
                layer = current_layers.get(path)
                if id(layer) in self._initial_paths or type(layer).__qualname__ != origin[1]:
                    layer = _create(path, origin, attributes is not None, {*map(type, self._initial_layers.values())})
                vars(layer).update(attributes or {})
            layers[path] = layer
        for path, (_, children, _) in state.items():
            wanted = {name: layers.get(child) for name, child in children.items()}
            if [*wanted.items()] != [*layers[path]._modules.items()]:
                layers[path].__dict__["_modules"] = wanted
                # Remove placeholders such as `self.adapter = None`, which would shadow the layer.
                for name in wanted:
                    layers[path].__dict__.pop(name, None)


def _fill_in_place(tensor: torch.Tensor, values: torch.Tensor) -> torch.Tensor:
    """Give a tensor new values. An optimizer, other layers or the script may refer to it."""
    if (tensor.shape, tensor.dtype) == (values.shape, values.dtype):
        tensor.detach().copy_(values)
    else:
        tensor.data = values
    return tensor


def _all_attributes(layer: nn.Module) -> dict[str, Any] | None:
    """Return what is needed to create a layer again; None if that includes code."""
    try:
        attributes = _custom_attributes(layer)
        dumps(attributes)
    except TypeError:
        return None
    # Recurrent layers cannot be recreated either, because they keep a separate list of their parameters.
    has_code = layer._forward_hooks or layer._forward_pre_hooks or isinstance(layer, nn.RNNBase)
    absent = {name: None for name, each in (*layer._parameters.items(), *layer._buffers.items()) if each is None}
    return None if has_code else attributes | absent


def _may_create(kind: type, known: set[type]) -> bool:
    """Return whether a class is a standard layer, one that the model had at `join`, or one of the user's own.

    Libraries have layers that run their attributes as a program, such as `InterpreterModule` in `torch.export`.
    """
    if kind in known or kind.__module__.startswith("torch.nn.modules."):
        return True
    file = getattr(sys.modules.get(kind.__module__), "__file__", None)
    is_user_class = file is not None and not kind.__module__.startswith("torch.") and not is_installed(Path(file))
    return is_user_class or kind.__module__ == "__main__"


def _create(path: str, origin: list[str], has_attributes: bool, known: set[type]) -> nn.Module:
    """Return an empty layer. A state must not run code, so nothing is imported, and no constructor is called."""
    kind = getattr(sys.modules.get(origin[0]), "__dict__", {}).get(origin[1])
    if not (has_attributes and isinstance(kind, type) and issubclass(kind, nn.Module) and _may_create(kind, known)):
        raise ValueError(f"{path} ({origin[1]}) was added during the loop, and cannot be created from a saved state")
    layer: nn.Module = object.__new__(kind)
    nn.Module.__init__(layer)
    return layer
