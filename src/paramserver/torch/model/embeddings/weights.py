"""Finds the weights of a module that are embedding tables, and copies a module without them."""

from __future__ import annotations

import copy
import logging
import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from numbers import Real
from typing import Any, NamedTuple

import torch

from paramserver.torch.model.embeddings.initial_std import RecordingWeight
from paramserver.wire.errors import ModelError
from paramserver.wire.tensors.embeddings import Table

log = logging.getLogger(__name__)

#: An attribute of a loaded layer: the `Table.scale` that it was trained with.
TRAINED_SCALE = "_trained_scale"

#: An attribute of the weights that `copy_without_rows` has moved to the meta device.
_DROPPED = "has_dropped_rows"

_RECORD_ADVICE = (
    'import paramserver.torch before you create the layer with device="meta", or set the layer\'s initial_std'
)


class SparseWeight(NamedTuple):
    """The trainable weight of one or more embeddings with `sparse=True`. The keys of its table are row numbers."""

    parameter: torch.nn.Parameter
    layers: list[torch.nn.Module]
    table: Table
    #: False if the weight was created on the meta device. Its table then has only the rows that were trained.
    is_whole: bool
    #: The padding row of a weight that is not whole. It is always zero, and is never stored.
    zero_row: int | None = None


def sparse_weights(module: torch.nn.Module) -> dict[str, SparseWeight]:
    """Return the trainable weights of embeddings with `sparse=True`, by their names in the `state_dict`.

    A weight that is shared with another kind of layer is left out, since that layer needs all rows in every step.

    Raises:
        ModelError: if an embedding changes its rows while it looks them up, or has an invalid `initial_std`.
    """
    layers: dict[torch.nn.Parameter, list[torch.nn.Module]] = {}
    other_weights = set[torch.nn.Parameter]()
    for path, layer in module.named_modules():
        is_sparse = isinstance(layer, torch.nn.Embedding | torch.nn.EmbeddingBag) and layer.sparse
        if is_sparse and layer.max_norm is not None:
            raise ModelError(
                f"{path or type(layer).__name__}: max_norm = {layer.max_norm:g} changes rows while they are looked up, "
                "which cannot be combined with sparse=True: leave out max_norm, and normalise the output instead"
            )
        for name, parameter in layer.named_parameters(recurse=False, remove_duplicate=False):
            if is_sparse and name == "weight":
                layers.setdefault(parameter, []).append(layer)
            else:
                other_weights.add(parameter)
    return {
        name: _describe(name, parameter, layers[parameter])
        for name, parameter in module.named_parameters()
        if parameter in layers and parameter not in other_weights and parameter.requires_grad
    }


def _describe(name: str, parameter: torch.nn.Parameter, layers: list[torch.nn.Module]) -> SparseWeight:
    dim = parameter.shape[1]
    if not is_created_on_meta(parameter):
        return SparseWeight(parameter, layers, Table(dim), is_whole=True)
    recorded = parameter.recorded_std if isinstance(parameter, RecordingWeight) else None
    # `check_initial_rows` decides whether training may begin with the default.
    std = _shared_setting(name, layers, "initial_std", 1.0 if recorded is None else recorded)
    if isinstance(std, bool) or not isinstance(std, Real) or not 0 <= float(std) < math.inf:
        raise ModelError(f"{name} has initial_std = {std!r}; a finite number of 0 or more is expected")
    # A uniform distribution on [−a, a) has the standard deviation a / √3.
    table = Table(dim, getattr(layers[0], TRAINED_SCALE, math.sqrt(3) * float(std)))
    return SparseWeight(parameter, layers, table, False, _shared_setting(name, layers, "padding_idx", None))


def check_initial_rows(weights: Mapping[str, SparseWeight], warn: bool = True) -> None:
    """Raise `ModelError` if the rows of a table on the meta device would not begin as the program has asked.

    If the program's calls were not recorded and have left no trace, the rows begin as in PyTorch, with a warning.
    """
    unknown = []
    for name, (parameter, layers, _, is_whole, padding) in weights.items():
        if is_whole or _shared_setting(name, layers, "initial_std", None) is not None:
            continue
        if isinstance(parameter, RecordingWeight):
            if parameter.recorded_std is None:
                raise ModelError(
                    f'{name} is on the device "meta", so the servers draw its rows, with mean 0. They cannot give it '
                    "the values that the program has set: create it on a real device. If it is too large for that, set "
                    "the layer's initial_std, and add any mean to the rows that you look up"
                )
        # The constructor draws the rows, and clears the padding row.
        elif parameter._version > 1 + (padding is not None):
            raise ModelError(f"{name} was initialised on the meta device, which keeps no values: {_RECORD_ADVICE}")
        else:
            unknown.append(name)
    if unknown and warn:
        log.warning(
            "the rows of %s begin with std 1, because it is not known how the program has initialised them: %s",
            *(", ".join(unknown), _RECORD_ADVICE),
        )


def is_created_on_meta(parameter: torch.nn.Parameter) -> bool:
    """Return whether the user, rather than `copy_without_rows`, has put a weight on the meta device."""
    return parameter.is_meta and not hasattr(parameter, _DROPPED)


def _shared_setting(name: str, layers: list[torch.nn.Module], setting: str, default: Any) -> Any:
    """Return an attribute on which all layers of a weight agree. Layers that do not set it are ignored."""
    values = [value for layer in layers if (value := getattr(layer, setting, None)) is not None]
    for value in values[1:]:
        if value != values[0]:
            raise ModelError(
                f"the layers that share {name} have {setting} = {values[0]!r} and {value!r}: give them the same value"
            )
    return values[0] if values else default


def check_meta_tensors(module: torch.nn.Module) -> None:
    """Raise a `ModelError` if a parameter or buffer is on the meta device, and is not an embedding table."""
    tables = sparse_weights(module)
    for name, tensor in (*module.named_parameters(), *module.named_buffers()):
        if tensor.is_meta and name not in tables:
            raise ModelError(
                f'{name} is on the device "meta", so it has no values: create it on a real device. Only the weight of '
                'an nn.Embedding or nn.EmbeddingBag with sparse=True can be on "meta", and it must not be frozen or '
                "shared with another kind of layer"
            )


def has_meta_weights(module: torch.nn.Module) -> bool:
    """Return whether a module has a weight that cannot hold trained values."""
    return any(parameter.is_meta for parameter in module.parameters())


@contextmanager
def replaced(weights: Mapping[str, SparseWeight], replacements: Mapping[str, Any]) -> Iterator[None]:
    """Give the layers other objects as their weights."""
    for name, weight in weights.items():
        for layer in weight.layers:
            layer._parameters["weight"] = replacements[name]
    try:
        yield
    finally:
        for weight in weights.values():
            for layer in weight.layers:
                layer._parameters["weight"] = weight.parameter


def move_without(module: torch.nn.Module, weights: Mapping[str, SparseWeight], device: torch.device) -> None:
    """Move a module to a device, but leave these weights where they are."""
    with replaced(weights, dict.fromkeys(weights)):
        module.to(device)


def copy_without_rows(value: Any, weights: Mapping[str, SparseWeight]) -> Any:
    """Return a deep copy of a value that contains a module. In the copy, these weights are on the meta device."""
    memo: dict[int, Any] = {}
    for weight in weights.values():
        if weight.is_whole:
            empty = memo[id(weight.parameter)] = torch.nn.Parameter(torch.empty_like(weight.parameter, device="meta"))
            setattr(empty, _DROPPED, True)
    return copy.deepcopy(value, memo)
