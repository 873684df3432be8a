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

#: How PyTorch's losses note their `reduction`.
MEAN, SUM = 1, 2

_OF_PENALTIES = {"Abs", "Add", "Cat", "Div", "Exp", "LinalgVectorNorm", "Mm", "Mul", "Neg", "Permute", "Pow", "Select"}
_OF_PENALTIES |= {"Sigmoid", "Slice", "Sqrt", "Stack", "Sub", "Sum", "T", "Transpose", "Unbind", "View"}

_REMEDY = (
    'For a sum over the rows, call step.backward(loss, reduction="sum"). For a mean over something else, such as '
    'tokens, pass its count as weight=. If it is a mean over the rows after all, pass reduction="mean"'
)

SEVERAL_MEANS = "Give each term that is a mean over something else its own `for batch in step:` and its own weight"


def check_mean(loss: torch.Tensor, rows: int, batch_rows: int, weight: float | None) -> None:
    """Warn if a term of a part's loss is a sum, or a mean over something else than its `weight` or its rows.

    Raises:
        RequestError: if that is certain.
    """
    for node, divisors in _terms(loss.grad_fn):
        if getattr(node, "_saved_reduction", None) == SUM and not divisors:
            raise RequestError(f"the loss contains a sum, but the parts of a batch are averaged. {_REMEDY}")
        # A compiled loss cannot be examined.
        if weight in (0, rows) or isinstance(node, torch.autograd.function.BackwardCFunction):
            continue
        if weight is not None:
            counts = [float(getattr(node, "_saved_total_weight", _size(node)))] if _is_mean(node) else divisors
            if not (_is_penalty(node) or any(round(each / weight, 3) % 1 == 0 for each in counts)):
                warn_once(log, f"a term of the loss is not divided by the weight of step.backward. {SEVERAL_MEANS}")
        elif (_is_mean(node) and 1 / rows in divisors) or not _is_mean_over_rows(node, divisors, rows, batch_rows):
            warn_once(
                log,
                "a term of the loss does not look like a mean over the rows of the part, so its gradient is probably "
                f"not that of a plain loop. {_REMEDY}",
            )


def check_sum(loss: torch.Tensor, rows: int) -> None:
    """Warn if a loss that is said to be a sum has a penalty or a mean, which would count once for each part."""
    if any(_is_penalty(node) or (_is_mean(node) and 1 / rows not in each) for node, each in _terms(loss.grad_fn)):
        warn_once(
            log,
            'a loss with reduction="sum" contains a mean or a penalty, which counts once for each part. Pass that term '
            'to a second call of step.backward, with reduction="mean"',
        )


def _is_mean_over_rows(node: Any, divisors: tuple[float, ...], rows: int, batch_rows: int) -> bool:
    if _is_penalty(node):
        return rows not in divisors
    if _is_mean(node):
        # `backward_is_uneven` examines a cross entropy.
        return node.name().startswith("NllLoss") or not _size(node) % rows or rows in divisors
    # A constant may be a multiple of the rows by chance. A count of the part divides twice the number of values,
    # since many losses have a factor of one half.
    counts = [round(each, 3) for each in divisors if each >= 1]
    size = _size(node)
    return rows in counts or any(
        not (each % rows or 2 * size % each) and (each != batch_rows or each == size) for each in counts
    )


def _is_mean(node: Any) -> bool:
    return bool(node.name().startswith("MeanBackward") or getattr(node, "_saved_reduction", None) == MEAN)


def _size(node: Any) -> int:
    """Return the number of elements in the largest input of an operation."""
    inputs = (each._input_metadata[number] for each, number in node.next_functions if each is not None)
    return max((math.prod(each.shape) for each in inputs), default=1)


def _inputs(node: Any) -> list[Any]:
    return [each for each, _ in node.next_functions if each is not None]


def _terms(root: Any) -> Iterator[tuple[Any, tuple[float, ...]]]:
    """Yield the last operations that reduce several values to one, each with the constants that it is divided by."""
    waiting: list[tuple[Any, tuple[float, ...]]] = [] if root is None else [(root, ())]
    seen = set()
    while waiting:
        node, divisors = waiting.pop()
        if node in seen:
            continue
        seen.add(node)
        name = node.name().partition("Backward")[0]
        inputs = _inputs(node)
        if name in ("Sum", "Mean") and inputs[0].name().startswith("Stack") and _size(inputs[0]) == 1:
            waiting.append((inputs[0], (*divisors, _size(node)) if name == "Mean" else divisors))
        elif name in ("Mul", "Div") and len(inputs) == 1:
            constant = abs(float(node._saved_self if node.next_functions[0][0] is None else node._saved_other))
            if constant:
                waiting.append((inputs[0], (*divisors, constant if name == "Div" else 1 / constant)))
        elif _size(node) == 1:
            waiting += [(each, divisors) for each in inputs]
        else:
            yield node, divisors


def _is_penalty(node: Any) -> bool:
    """Return whether a term is a simple function of parameters alone, as an L1 penalty is."""
    waiting = _inputs(node)
    seen = set()
    while waiting:
        if (each := waiting.pop()) not in seen and not hasattr(each, "variable"):
            name = each.name().partition("Backward")[0]
            # A product with a matrix that needs no gradient is the first layer of a model.
            if name not in _OF_PENALTIES or (name == "Mm" and len(_inputs(each)) < 2):
                return False
            seen.add(each)
            waiting += _inputs(each)
    return True
