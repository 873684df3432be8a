"""A module on the device where it computes, and its tensors of θ."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, TypeGuard

import numpy as np
import torch
from numpy.typing import NDArray

from paramserver.models.loading.session_objects import on_disk
from paramserver.torch.model.embeddings.passes import SparseEmbeddings
from paramserver.torch.model.embeddings.weights import move_without, sparse_weights
from paramserver.torch.model.forward import Forward, Mover
from paramserver.torch.model.layers import STEP_COUNTER_NAME, allow_single_rows, checked_device, without_compiler
from paramserver.torch.model.state import assign
from paramserver.wire.errors import ModelError

#: The types of θ.
_DTYPES = {torch.float32: np.float32, torch.float64: np.float64}


class OnDevice:
    """The module on the device where it trains, until `release`. Its sparse weights stay where they are."""

    def __init__(self, module: torch.nn.Module, frozen_parts: Collection[str], device: str) -> None:
        self.plain = without_compiler(module)
        parts = dict(self.plain.named_modules())
        self._frozen_parts = [parts[name] for name in frozen_parts]
        self._modes = [(part, part.training) for part in parts.values()]
        weights = sparse_weights(self.plain)
        self.device = checked_device(device)
        self.embeddings = SparseEmbeddings(weights, self.device)
        others = self._other_tensors()
        self._first_device = next(iter(others.values()), torch.empty(0)).device
        # Training never writes to frozen parameters.
        frozen = {name for name, parameter in self.plain.named_parameters() if not parameter.requires_grad}
        #: The initial parameters and buffers, except sparse weights.
        self.initial = {
            name: tensor.detach() if name in frozen else _copy_of(tensor.detach()) for name, tensor in others.items()
        }
        self.module = module
        move_without(module, weights, self.device)
        self._hooks = allow_single_rows(self.plain)
        tensors = theta_tensors(self.plain, frozen_parts)
        #: The tensors of θ by name, except sparse weights.
        self.tensors = {name: tensor for name, tensor in tensors.items() if name not in weights}
        self.forward = Forward(module, self.device)
        self.moved = Mover(torch.empty(0, dtype=next(iter(tensors.values())).dtype, device=device))

    def _other_tensors(self) -> dict[str, torch.Tensor]:
        """Return all parameters and buffers except sparse weights."""
        tensors = (*self.plain.named_parameters(), *self.plain.named_buffers())
        return {name: tensor for name, tensor in tensors if name not in self.embeddings.weights}

    def release(self) -> None:
        """Restore the module's device, tensors and modes, and remove the hooks."""
        for hook in self._hooks:
            hook.remove()
        self.module.zero_grad(set_to_none=True)
        move_without(self.module, self.embeddings.weights, self._first_device)
        for name, tensor in self._other_tensors().items():
            assign(tensor, self.initial[name])
        for part, mode in self._modes:
            part.training = mode

    def train(self) -> None:
        """Set the training mode."""
        self.module.train()
        for part in self._frozen_parts:
            part.training = False

    @contextmanager
    def checking(self) -> Iterator[None]:
        """Check that a step modifies no parameters, and only those buffers that workers exchange.

        Raises:
            ModelError: if the module changes something else, which would be lost.
        """
        buffers = {name: each.clone() for name, each in self.plain.named_buffers() if name not in self.tensors}
        versions = {name: each._version for name, each in self.plain.named_parameters()}
        yield
        for name, parameter in self.plain.named_parameters():
            if parameter._version != versions[name]:
                raise ModelError(
                    f"forward() changes the parameter {name!r}, which would be lost: only the optimizer may change "
                    "parameters here. Leave out options such as max_norm, and compute what the step needs from the "
                    "parameter instead"
                )
        for name, buffer in self.plain.named_buffers():
            if name in buffers and not name.endswith(STEP_COUNTER_NAME) and not torch.equal(buffer, buffers[name]):
                raise ModelError(
                    f"the module changes its buffer {name!r} while it trains, which would be lost: only the running "
                    "mean and variance of batch normalisations travel between workers. Make it a parameter, or compute "
                    "it in every step"
                )

    def copy(self, params: Mapping[str, Any]) -> None:
        """Give the module these parameters, except those in tables."""
        with torch.no_grad():
            for name, tensor in self.tensors.items():
                # A copy: some modules change their parameters, and θ must not change.
                if tensor.device.type == "cpu":
                    np.copyto(tensor.numpy(), params[name])
                else:
                    assign(tensor, np.asarray(params[name]))


def _copy_of(tensor: torch.Tensor) -> torch.Tensor | NDArray[Any]:
    """Return a copy of a tensor. It takes no memory if the tensor was loaded from a file."""
    is_trainable = tensor.is_cpu and tensor.layout == torch.strided and tensor.dtype in _DTYPES
    mapped = on_disk(tensor.numpy()) if is_trainable and type(tensor) is torch.Tensor else None
    return tensor.clone() if mapped is None else mapped


def is_like(tensor: torch.Tensor | None, array: NDArray[Any]) -> TypeGuard[torch.Tensor]:
    """Return whether a tensor can replace an array without a conversion."""
    return tensor is not None and tensor.is_cpu and array.dtype == _DTYPES.get(tensor.dtype, np.void)


def theta_tensors(module: torch.nn.Module, frozen_parts: Collection[str]) -> dict[str, torch.Tensor]:
    """Return the tensors of θ by name: trainable parameters, then running statistics."""
    trained = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
    if not trained:
        raise ModelError("the module has no parameters to train: none has requires_grad")
    return trained | running_statistics(module, frozen_parts)


def running_statistics(module: torch.nn.Module, frozen_parts: Collection[str]) -> dict[str, torch.Tensor]:
    """Return the running means and variances of the batch normalisations that learn them.

    Some modules keep their batch normalisations in evaluation mode during training. Those are left out.
    """
    modes = [(part, part.training) for part in module.modules()]
    module.train()
    statistics: dict[str, torch.Tensor] = {}
    for path, part in module.named_modules():
        learns = part.training and path not in frozen_parts
        if isinstance(part, torch.nn.modules.batchnorm._NormBase) and part.track_running_stats and learns:
            if part.momentum is None:
                raise ModelError(
                    f"{path}: momentum=None averages over all steps, which workers cannot do independently: set a "
                    "momentum, such as 0.1"
                )
            statistics |= {
                f"{path}.{name}".lstrip("."): getattr(part, name) for name in ("running_mean", "running_var")
            }
    for part, mode in modes:
        part.training = mode
    return statistics
