"""Notices a cross entropy that is not a mean over the rows, so that the user can be asked for its denominator.

The other check, which compares the losses of half batches, can miss a rare class or a rare ignored label.
"""

from __future__ import annotations

from typing import Any

import torch

#: What `backward_is_uneven` has found, for messages.
UNEVEN = "the loss is a cross entropy with class weights, ignored labels or a varying number of targets"
#: Maximum number of operations between the loss and a cross entropy in it. A search of the whole graph would slow
#: down every step.
_MAX_DISTANCE = 6


def backward_is_uneven(loss: torch.Tensor, rows: int, **options: Any) -> bool:
    """Call `loss.backward`, and return whether it has a cross entropy in which the rows do not count equally."""
    is_uneven = False

    def check_shares(
        grad_inputs: tuple[torch.Tensor | None, ...], grad_outputs: tuple[torch.Tensor | None, ...]
    ) -> None:
        nonlocal is_uneven
        # Skip losses with reduction="none", where the user's own code decides how much each target counts.
        if grad_inputs[0] is not None and grad_outputs[0] is not None and not grad_outputs[0].ndim:
            # The gradient of a target's log-probability is minus its share of the result.
            shares = torch.atleast_2d(grad_inputs[0]).sum(dim=1) / -grad_outputs[0]
            is_regular = shares.numel() > 0 and shares.numel() % rows == 0
            min_share, max_share = (each.item() for each in shares.aminmax()) if is_regular else (0, 0)
            is_uneven |= min_share < max_share or max_share == 0

    for node in _last_operations(loss):
        if node.name().startswith("NllLoss"):
            node.register_hook(check_shares)
    loss.backward(**options)
    return is_uneven


def _last_operations(loss: torch.Tensor) -> set[Any]:
    """Return the last operations before a loss. Additions do not count, since a penalty may add one for each tensor."""
    nodes = set()
    level = [loss.grad_fn]
    for _ in range(_MAX_DISTANCE):
        next_level = list[Any]()
        while level:
            if (node := level.pop()) is not None and node not in nodes:
                nodes.add(node)
                inputs = [function for function, _ in node.next_functions]
                if node.name().startswith("AddBackward"):
                    level.extend(inputs)
                else:
                    next_level.extend(inputs)
        level = next_level
    return nodes
