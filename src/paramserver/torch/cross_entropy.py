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

    def look(of_scores: tuple[torch.Tensor | None, ...], of_result: tuple[torch.Tensor | None, ...]) -> None:
        nonlocal is_uneven
        # With reduction="none", the user's own code decides how much a target counts.
        if of_scores[0] is not None and of_result[0] is not None and not of_result[0].ndim:
            # The gradient of a target's log-probability is minus its share of the result.
            shares = torch.atleast_2d(of_scores[0]).sum(dim=1) / -of_result[0]
            is_regular = shares.numel() > 0 and shares.numel() % rows == 0
            least, most = (each.item() for each in shares.aminmax()) if is_regular else (0, 0)
            is_uneven |= least < most or most == 0

    for node in _near(loss):
        if node.name().startswith("NllLoss"):
            node.register_hook(look)
    loss.backward(**options)
    return is_uneven


def _near(loss: torch.Tensor) -> set[Any]:
    """Return the last operations before a loss. Additions do not count, since a penalty may add one for each tensor."""
    nodes, level = set(), [loss.grad_fn]
    for _ in range(_MAX_DISTANCE):
        further = list[Any]()
        while level:
            if (node := level.pop()) is not None and node not in nodes:
                nodes.add(node)
                (level if node.name().startswith("AddBackward") else further).extend(f for f, _ in node.next_functions)
        level = further
    return nodes
