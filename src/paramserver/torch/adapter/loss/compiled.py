"""Finds the denominator of a cross entropy in compiled code, whose graph is a single node."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor


def compiled_denominator(node: Any, rows: int) -> Callable[[], float]:
    """Return a function that gives the denominator after the backward pass, or `rows` if the node has none.

    The node has saved it for its backward pass, as one of many nameless tensors. So a saved number counts only if
    saved targets add up to it.
    """
    saved = [each for each in node.saved_tensors if each is not None]
    # The backward pass may reuse the memory of what was saved.
    numbers = [each.detach().clone() for each in saved if not each.ndim and each.is_floating_point()]
    integers = [each.clone() for each in saved if numbers and each.ndim and each.dtype == torch.int64]
    sizes = {each.numel() for each in saved if each.ndim > 1}
    vectors = [each for each in saved if each.ndim == 1 and each.is_floating_point() and not each.requires_grad]

    def denominator() -> float:
        for targets in reversed(integers):
            for weights in None, *(each for each in vectors if targets.numel() * len(each) in sizes):
                for number in map(float, numbers):
                    if _add_up_to(number, targets, weights):
                        return number
        return rows

    return denominator


def _add_up_to(number: float, targets: Tensor, weights: Tensor | None) -> bool:
    """Return whether a number is the count or the weight of the targets, if at most one class is ignored."""
    if weights is None and number == targets.numel():
        return True
    classes, totals = targets.cpu().unique(return_counts=True)
    if weights is not None:
        is_known = (classes >= 0) & (classes < len(weights))
        totals = totals[is_known] * weights.cpu()[classes[is_known]].double()
    errors = totals.sum() - torch.cat([totals, totals.new_zeros(1)]) - number
    return bool(errors.abs().min() <= (0 if weights is None else 1e-4 * number))
