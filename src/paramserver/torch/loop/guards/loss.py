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

_REMEDY = (
    'For a sum over the rows, call step.backward(loss, reduction="sum"). For a mean over something else, such as '
    'tokens, pass its count as weight=. If it is a mean over the rows after all, pass reduction="mean"'
)


def is_plain_sum(loss: torch.Tensor) -> bool:
    """Return whether a loss is the result of one of PyTorch's losses with `reduction="sum"`."""
    return getattr(loss.grad_fn, "_saved_reduction", None) == _SUM


def check_mean(loss: torch.Tensor, rows: int, batch_rows: int) -> None:
    """Warn if a term of a part's loss is a sum that is not divided by the part's rows.

    Raises:
        RequestError: if that is certain.
    """
    for node, divisors in _terms(loss.grad_fn):
        is_loss = getattr(node, "_saved_reduction", None) == _SUM
        if is_loss and not divisors:
            raise RequestError(f"the loss contains a sum, but the parts of a batch are averaged. {_REMEDY}")
        size = math.prod(getattr(node, "_saved_self_sym_sizes", ()))
        is_sum = is_loss or (node.name().startswith("SumBackward") and not size % rows and not _is_penalty(node))
        is_mean = any(round(each, 3) % rows == 0 and (each != batch_rows or each == size) for each in divisors)
        if is_sum and not is_mean:
            warn_once(
                log,
                "the loss contains a sum that is not divided by the rows of the part, so its gradient is probably not "
                f"that of a plain loop. {_REMEDY}",
            )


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
        if name in ("Add", "Sub", "Rsub", "Neg", "ToCopy"):
            waiting += [(each, divisors) for each in inputs]
        elif name in ("Mul", "Div") and len(inputs) == 1:
            constant = abs(float(node._saved_self if node.next_functions[0][0] is None else node._saved_other))
            if constant:
                waiting.append((inputs[0], (*divisors, constant if name == "Div" else 1 / constant)))
        else:
            yield node, divisors


def _is_penalty(node: Any) -> bool:
    """Return whether a term is an elementwise function of one parameter, as in an L1 penalty."""
    while len(inputs := {*_inputs(node)}) == 1 and node.name().startswith(("Sum", "Abs", "Pow", "Mul", "Sub")):
        (node,) = inputs
    return hasattr(node, "variable")
