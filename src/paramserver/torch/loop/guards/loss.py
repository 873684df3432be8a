"""Notices a loss that is not a mean over the rows, from the last operations of its graph."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator
from typing import Any

import torch

from paramserver.wire.errors import RequestError
from paramserver.wire.logs import warn_once

log = logging.getLogger(__name__)

#: How PyTorch's losses note `reduction="sum"`.
_SUM = 2

_OF_PENALTIES = {
    "Abs",
    "Add",
    "Cat",
    "Div",
    "LinalgVectorNorm",
    "Mm",
    "Mul",
    "Permute",
    "Pow",
    "Sigmoid",
    "Slice",
    "Sqrt",
}
_OF_PENALTIES |= {"Stack", "Sub", "Sum", "T", "Transpose", "View"}

_REMEDY = (
    'For a sum over the rows, call step.backward(loss, reduction="sum"). For a mean over something else, such as '
    'tokens, pass its count as weight=. If it is a mean over the rows after all, pass reduction="mean"'
)


def is_plain_sum(loss: torch.Tensor) -> bool:
    """Return whether a loss is the result of one of PyTorch's losses with `reduction="sum"`."""
    return getattr(loss.grad_fn, "_saved_reduction", None) == _SUM


def check_mean(loss: torch.Tensor, rows: int, batch_rows: int) -> None:
    """Warn if a term of a part's loss is a sum, or a mean over something else than the part's rows.

    Raises:
        RequestError: if that is certain.
    """
    for node, divisors in _terms(loss.grad_fn):
        is_loss = getattr(node, "_saved_reduction", None) == _SUM
        if is_loss and not divisors:
            raise RequestError(f"the loss contains a sum, but the parts of a batch are averaged. {_REMEDY}")
        name, size = node.name().partition("Backward")[0], _size(node)
        if is_loss or name in ("Sum", "Dot", "LinalgVectorNorm", "Norm"):
            is_mean = any(round(each, 3) % rows == 0 and (each != batch_rows or each == size) for each in divisors)
        else:
            # A mean over a selection of the rows. `backward_is_uneven` examines a cross entropy.
            is_mean = name.startswith("NllLoss") or not size % rows
        if _is_penalty(node):
            is_mean = rows not in divisors
        if not is_mean or 1 / rows in divisors:
            warn_once(
                log,
                "a term of the loss does not look like a mean over the rows of the part, so its gradient is probably "
                f"not that of a plain loop. {_REMEDY}",
            )


def _size(node: Any) -> int:
    """Return the number of elements that an operation reduces; 0 if it is unknown."""
    if hasattr(node, "_saved_reduction") and hasattr(node, "_saved_self"):
        return int(node._saved_self.numel())
    return math.prod(node._saved_self_sym_sizes) if node.name().startswith(("SumBackward", "MeanBackward")) else 0


def _inputs(node: Any) -> list[Any]:
    return [each for each, _ in node.next_functions if each is not None]


def _terms(root: Any) -> Iterator[tuple[Any, tuple[float, ...]]]:
    """Yield the terms of which a loss is a weighted sum, each with the constants that it is divided by."""
    waiting: list[tuple[Any, tuple[float, ...]]] = [] if root is None else [(root, ())]
    seen = set()
    while waiting:
        node, divisors = waiting.pop()
        if node in seen:
            continue
        seen.add(node)
        name, inputs = node.name().partition("Backward")[0], _inputs(node)
        if name in ("Add", "Sub", "Rsub", "Neg", "ToCopy", "Pow"):
            waiting += [(each, divisors) for each in inputs]
        elif name in ("Mul", "Div") and len(inputs) == 1:
            constant = abs(float(node._saved_self if node.next_functions[0][0] is None else node._saved_other))
            if constant:
                waiting.append((inputs[0], (*divisors, constant if name == "Div" else 1 / constant)))
        else:
            yield node, divisors


def _is_penalty(node: Any) -> bool:
    """Return whether a term is a simple function of parameters alone, as an L1 penalty is."""
    waiting, seen = _inputs(node), set()
    while waiting:
        if (each := waiting.pop()) not in seen and not hasattr(each, "variable"):
            name = each.name().partition("Backward")[0]
            # A product with a matrix that needs no gradient is the first layer of a model.
            if name not in _OF_PENALTIES or (name == "Mm" and len(_inputs(each)) < 2):
                return False
            seen.add(each)
            waiting += _inputs(each)
    return True
