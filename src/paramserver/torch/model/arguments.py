"""A module for job files, and the modules, losses and data that are refused."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from paramserver.torch.model.embeddings.weights import has_meta_weights
from paramserver.torch.model.examples import TorchExamples
from paramserver.torch.model.layers import without_compiler
from paramserver.torch.model.module import TorchModule
from paramserver.torch.model.random_numbers import seeded
from paramserver.torch.model.state import assign
from paramserver.wire.errors import ModelError, RequestError


class Model(TorchModule):
    """A module and its loss, for job files and for workers on other machines.

    In a job file, `task.use` names a function that returns a `Model`; see docs/modules.md.

    Args:
        build: a class or a function that returns the module. It is called with a fixed seed, so the random initial
            parameters are the same in every process. For different ones, call `torch.manual_seed` in the function.
        loss: a function of the output and the target, both of shape (n, …), that returns their mean loss as a scalar
            tensor; None if the module returns its own loss.
        device: such as "cuda:1"; by default a GPU if there is one.
        amp: whether to compute in bfloat16 where PyTorch considers it safe, as `torch.autocast` does.
        deterministic: if False, a GPU may use faster algorithms, whose rounding differs from run to run.

    Raises:
        ModelError: if `build` is a module, or the module has a tensor on the meta device that is not a sparse weight.
    """

    def __init__(
        self,
        build: Callable[[], torch.nn.Module],
        loss: Callable[[Any, Any], Any] | None,
        device: str = "",
        amp: bool = False,
        deterministic: bool = True,
    ) -> None:
        if isinstance(build, torch.nn.Module):
            raise ModelError(
                "Model() got a module, which would begin with other random parameters in every process: give the class "
                "or a function that makes it"
            )
        with seeded(0):
            module = build()
        super().__init__(module, loss, device=device, amp=amp, deterministic=deterministic)


def trainable(module: torch.nn.Module) -> Iterator[Any]:
    """Yield the parameters that are trained, as arrays."""
    return (each.detach().cpu().numpy() for each in module.parameters() if each.requires_grad and not each.is_meta)


def check_module(module: Any, loss: Any) -> None:
    """Refuse modules and losses that would not train as in a plain PyTorch loop.

    Raises:
        RequestError: if the module or the loss cannot be used here.
    """
    if not isinstance(module, torch.nn.Module):
        raise RequestError(f"module is {module!r}; an object of a class such as torch.nn.Sequential is expected")
    for name, parameter in module.named_parameters():
        if isinstance(parameter, torch.nn.UninitializedParameter):
            raise RequestError(f"{name} has no shape yet: call the module once with a batch, before you train it")
        if parameter.requires_grad and parameter.dtype not in (torch.float32, torch.float64):
            raise RequestError(
                f"{name} is {parameter.dtype}, in which small updates would be lost: train module.float(), with "
                "amp=True to compute in bfloat16"
            )
    if loss is None and hasattr(module, "training_step"):
        raise RequestError(
            "loss is None, and the training_step of Lightning is not called here: give the loss as a function of the "
            "output and the target, such as torch.nn.CrossEntropyLoss()"
        )
    if getattr(loss, "reduction", "mean") == "sum":
        raise RequestError(
            "the loss has reduction='sum', so the length of a step would depend on the number of shards: use 'mean', "
            "with the learning rate multiplied by the number of examples in a batch"
        )
    module_parameters = {*module.parameters()}
    if not isinstance(loss, torch.nn.Module):
        return
    for name, parameter in loss.named_parameters():
        if parameter.requires_grad and parameter not in module_parameters:
            raise RequestError(
                f"the loss has the parameter {name!r}, which would not be trained: compute the loss in forward(), and "
                "give loss=None"
            )


@contextmanager
def with_untrained(module: torch.nn.Module, theta: Mapping[str, Any]) -> Iterator[None]:
    """Copy frozen parameters and buffers from an earlier result. The trained parameters are loaded through `start`.

    A module with weights on the meta device gets its own values back afterwards.
    """
    plain = without_compiler(module)
    frozen = {name: each for name, each in plain.named_parameters() if not each.requires_grad}
    tensors = {
        name: tensor
        for name, tensor in {**frozen, **dict(plain.named_buffers())}.items()
        if name in theta and np.shape(theta[name]) == tensor.shape
    }
    before = {name: tensor.clone() for name, tensor in tensors.items()} if has_meta_weights(plain) else {}
    for name, tensor in tensors.items():
        assign(tensor, np.asarray(theta[name]))
    try:
        yield
    finally:
        # Find the tensors again, because moving a module to another device replaces its buffers.
        for name, tensor in (*plain.named_parameters(), *plain.named_buffers()):
            if name in before:
                assign(tensor, before[name])


def use_batch_size_of(loader: DataLoader[Any], settings: dict[str, Any]) -> None:
    """Use the batch size of a `DataLoader`.

    Raises:
        RequestError: if a different batch size is given too.
    """
    if settings.setdefault("batch_size", loader.batch_size) != loader.batch_size:
        raise RequestError(
            f"batch_size is {settings['batch_size']}, but that of the DataLoader is {loader.batch_size}: leave out one "
            "of them"
        )


def check_examples(named: Mapping[str, Any]) -> None:
    """Refuse training, validation or test data without examples or targets."""
    for purpose, examples in named.items():
        if isinstance(examples, TorchExamples):
            if not len(examples):
                raise RequestError(f"the {purpose} data have no examples")
            # Fail early if an example has no target.
            _ = examples.label_type
