"""Per-example gradients of a PyTorch module, computed together by `torch.func`."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch

from paramserver.models.examples import tree_leaves, tree_map


def stacked_gradients(
    module: torch.nn.Module, tensors: Mapping[str, torch.Tensor], loss: Callable[..., Any], examples: Sequence[Any]
) -> dict[str, torch.Tensor] | None:
    """Return the gradient of `loss(*example)` for each example, by tensor, with the examples on the first axis.

    The result is None if the examples differ in shape, or if `vmap` cannot run the module, for example with dropout.
    """
    # The loss may use the parameters too, so it has to run while they are replaced.
    whole = torch.nn.ModuleDict({"module": module})
    whole.forward = loss
    detached = {f"module.{name}": tensor.detach() for name, tensor in tensors.items()}

    def loss_of(params: dict[str, torch.Tensor], values: list[torch.Tensor]) -> Any:
        rest = iter(values)
        return torch.func.functional_call(whole, params, tree_map(lambda _: next(rest), examples[0])).sum()

    try:
        # Values that are not tensors, such as strings, are taken from the first example, so they must all be equal.
        first, *others = (tree_map(lambda value: (value.shape, value.dtype), example) for example in examples)
        if any(other != first for other in others) or any(tensor._backward_hooks for tensor in tensors.values()):
            return None
        stacked = [torch.stack(values) for values in zip(*map(tree_leaves, examples), strict=True)]
        # Silence PyTorch's warnings about operations that `vmap` does not speed up.
        with warnings.catch_warnings(action="ignore"):
            gradients, losses = torch.func.vmap(torch.func.grad_and_value(loss_of), (None, 0))(detached, stacked)
    except Exception:
        # Fall back to one example at a time, which also reports the error if the module itself is at fault.
        return None
    if losses.requires_grad:
        # The loss holds its own references to parameters, whose gradient is missing here.
        return None
    return {name: gradients[f"module.{name}"] for name in tensors}
