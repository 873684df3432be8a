"""Converts a trained θ to the `state_dict` of a module, and writes it to a module. No table is copied on the way."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn

import numpy as np
import torch
from numpy.typing import NDArray

from paramserver.models.embeddings import with_stored_tables
from paramserver.models.model import Params
from paramserver.system.mapped_files import BLOCK_BYTES, row_blocks
from paramserver.torch.model.embeddings.main_memory import connect_to_device
from paramserver.torch.model.embeddings.passes import read_rows
from paramserver.torch.model.embeddings.stand_in import LocalStandIn
from paramserver.torch.model.embeddings.weights import SparseWeight, copy_without_rows, sparse_weights
from paramserver.torch.model.layers import STEP_COUNTER_NAME, without_compiler
from paramserver.torch.model.objective import as_numpy
from paramserver.wire.errors import ModelError
from paramserver.wire.tensors.embeddings import PLACEHOLDER, tensor_names, versions_name


def check_state_names(module: torch.nn.Module) -> None:
    """Raise `ModelError` if the `state_dict` lacks a trained parameter's name, so that `state_of` would lose it."""
    names = module.state_dict(keep_vars=True).keys()
    for name, parameter in module.named_parameters():
        if parameter.requires_grad and name not in names:
            raise ModelError(
                f"the module's state_dict has no {name}, so the result would lack that parameter: remove the wrapper "
                "or hook that renames it. Instead of checkpoint_wrapper, call torch.utils.checkpoint in forward()"
            )


def state_of(module: torch.nn.Module, theta: Mapping[str, NDArray[Any]], steps: int) -> Params:
    """Return the `state_dict` of a module after these steps, as arrays.

    A weight on the meta device keeps the tensors of its table, see `tensor_names`.
    """
    weights = sparse_weights(module)
    first = {id(each): name for name, each in (*module.named_parameters(), *module.named_buffers())}
    # Tied weights and the buffers of a shared layer have several names, and θ uses the first.
    tensors = *module.named_parameters(remove_duplicate=False), *module.named_buffers(remove_duplicate=False)
    names = {name: first[id(each)] for name, each in tensors}
    state = {}
    for name, tensor in module.state_dict().items():
        own_name = names.get(name, name)
        if own_name in weights and weights[own_name].is_whole:
            state[name] = _whole_weight(own_name, weights[own_name], theta)
        elif own_name in weights:
            table_tensors = (own_name, *tensor_names(own_name), versions_name(own_name))
            state |= {each: theta[each] for each in table_tensors if each in theta}
        elif own_name in theta:
            state[name] = np.asanyarray(theta[own_name], as_numpy(tensor.new_empty(0)).dtype)
        else:
            counts = name.endswith(STEP_COUNTER_NAME) and own_name.replace(STEP_COUNTER_NAME, "running_mean") in theta
            values = as_numpy(tensor)
            state[name] = np.asarray(values + (steps if counts else 0), values.dtype)
    return state


def _whole_weight(name: str, weight: SparseWeight, theta: Mapping[str, NDArray[Any]]) -> NDArray[Any]:
    # The keys of a table are distinct, ascending row numbers. So if no row is missing, the rows are the weight.
    rows = theta[name] if name in theta else theta[tensor_names(name)[1]]
    if len(rows) != len(weight.parameter):
        raise ModelError(
            f"the trained parameters have {len(rows)} rows of {name}, but the module has {len(weight.parameter)}: "
            'if this embedding was trained with device="meta", create it in the same way here'
        )
    return rows


def trained_copy(
    module: torch.nn.Module, theta: Mapping[str, NDArray[Any]], seed: int, scales: Mapping[str, float] | None = None
) -> torch.nn.Module:
    """Return a copy of a module with trained parameters. Its weights on the meta device read their rows from θ.

    `scales` gives the `Table.scale` that each table was trained with, in case the module's own value differs.
    """
    tables = sparse_weights(module)
    trained = copy_without_rows(module, tables)
    for name, tensor in (*trained.named_parameters(), *trained.named_buffers()):
        if name in theta and name not in tables:
            assign(tensor, np.asarray(theta[name]))
    for name, weight in sparse_weights(trained).items():
        dtype = weight.parameter.dtype
        if weight.is_whole:
            parameter = torch.nn.Parameter(torch.empty(weight.parameter.shape, dtype=dtype, device=_device(module)))
            assign(parameter, np.asarray(_whole_weight(name, weight, theta)))
            for layer in weight.layers:
                layer.weight = parameter
            continue
        declared = replace(weight.table, scale=(scales or {}).get(name, weight.table.scale))
        table = with_stored_tables({name: declared}, theta, seed)[name]
        if scales is not None and name not in scales:
            # An ordinary embedding was trained, whose padding row need not be zero.
            weight = weight._replace(zero_row=None)
        stand_in = LocalStandIn(name, weight, _device(module), partial(read_rows, table, dtype))
        for layer in weight.layers:
            # Make it a plain attribute, so that `to(device)` and `parameters` still work.
            del layer.weight
            layer.weight = stand_in
            layer.register_state_dict_pre_hook(partial(_refuse_state_dict, name))
            connect_to_device(layer, _device(module))
    return trained


def _refuse_state_dict(name: str, *_: Any) -> NoReturn:
    raise ModelError(
        f"state_dict() cannot hold {name}, which is on the meta device. Keep the result that you have loaded, or load "
        "it into a module whose embedding is on a real device. For the dense layers alone, take their own state_dict()"
    )


def saved_tensors(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the parameters and buffers of the `state_dict`. Tied weights have only their first name."""
    names = module.state_dict().keys()
    return {name: tensor for name, tensor in (*module.named_parameters(), *module.named_buffers()) if name in names}


def restore_untrained(module: torch.nn.Module, theta: Mapping[str, NDArray[Any]]) -> None:
    """Check that θ fits a module, and copy its frozen parameters and buffers into the module.

    Raises:
        ModelError: if a tensor has another shape, or only one side has it.
    """
    tables = sparse_weights(module)
    table_tensors = {each for name in tables for each in (*tensor_names(name), versions_name(name))}
    tensors = {name: tensor for name, tensor in saved_tensors(module).items() if name not in tables}
    known = {*module.state_dict(), *dict(module.named_parameters()), *table_tensors, PLACEHOLDER}
    faults = [f"it has no {name}" for name in sorted(theta.keys() - known)]
    for name, tensor in tensors.items():
        if name not in theta:
            faults += [f"its {name} was not saved"] if tensor.requires_grad else []
        elif theta[name].shape != tensor.shape:
            faults.append(f"its {name} has the shape {tuple(tensor.shape)} instead of {theta[name].shape}")
    if faults:
        raise ModelError(
            f"{type(module).__name__} does not fit the saved parameters, because {faults[0]}. Create it with the "
            "same arguments as in training"
        )
    for name, tensor in tensors.items():
        if name in theta and not tensor.requires_grad:
            assign(tensor, np.asarray(theta[name]))


def _device(module: torch.nn.Module) -> torch.device:
    return next((each.device for each in module.parameters() if not each.is_meta), torch.device("cpu"))


def set_state(module: torch.nn.Module, state: Mapping[str, NDArray[Any]]) -> None:
    """Give a module the values of a `state_dict`."""
    for name, tensor in without_compiler(module).state_dict().items():
        assign(tensor, np.asarray(state[name]))


def assign(tensor: torch.Tensor, values: torch.Tensor | NDArray[Any]) -> None:
    """Write values to a tensor, without a temporary copy of all of them."""
    with torch.no_grad():
        if 0 in tensor.stride():
            # The elements of an expanded tensor share their memory.
            tensor.data = tensor.contiguous()
        if isinstance(values, torch.Tensor):
            tensor.copy_(values)
        elif values.nbytes <= BLOCK_BYTES or values.shape != tensor.shape:
            tensor.copy_(_as_tensor(values))
        else:
            for block in row_blocks(values):
                tensor[block].copy_(_as_tensor(values[block]))


def _as_tensor(values: NDArray[Any]) -> torch.Tensor:
    # Copy a read-only array, because PyTorch would warn about it.
    return torch.from_numpy(np.require(values, requirements=["C", "W"]))
