"""Reads from a loss's graph which means and sums over the batch it adds up. Only weighted sums wait for a GPU."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from functools import cache
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor

from paramserver.torch.adapter.loss.compiled import compiled_denominator

#: A node of autograd's graph.
Node = Any
#: A penalty does not depend on the batch. A term is "other" if the graph does not tell, and then counts by the rows.
Kind = Literal["mean", "sum", "penalty", "other"]
#: Returns the denominator that a node has saved, if it has one. This can wait for a GPU.
Denominator = Callable[[], float] | None

#: Operations that pass single numbers on, or add them up.
_LINEAR = {"Add", "Sub", "Rsub", "Neg", "ToCopy", "Clone", "View", "Unsqueeze", "Squeeze", "Stack", "Cat"}
#: Operations that are applied to data, unlike those of a penalty on the parameters.
_LAYER = re.compile(r"Addmm|Linear$|Conv|Embedding|Index|Gather|MaskedSelect|Native\w+Norm|Rnn|Attention|NllLoss|Ctc")
#: These are layers if one operand has no gradient.
_PRODUCTS = {"Mm", "Bmm", "Mv"}
#: These are layers if an operand without a gradient makes the result larger.
_BROADCASTS = {"Add", "Sub", "Mul", "Div"}
#: An integer and a float with few bits.
_NARROW = torch.empty((), dtype=torch.int8, device="cpu"), torch.empty((), dtype=torch.half, device="cpu")
#: The kind of a term, by its operation or by the `reduction` of one of PyTorch's losses.
_REDUCTIONS: dict[str | int, Kind] = {"Mean": "mean", "Sum": "sum", 1: "mean", 2: "sum"}


class Term(NamedTuple):
    """One of the numbers that a loss adds up."""

    node: Node
    kind: Kind
    #: The number of values that are averaged or added. A sum also has the other counts that PyTorch divides it by.
    counts: tuple[int, ...] = ()
    denominator: Denominator = None
    #: What the term is multiplied and divided by, the innermost last. Python's numbers are floats here.
    factors: tuple[Tensor | float, ...] = ()
    divisors: tuple[Tensor | float, ...] = ()


def terms_of(node: Node, rows: int) -> list[Term]:
    """Return the terms of a single number that was computed from `rows` rows. Their order depends only on the code."""
    terms = []
    pending: list[tuple[Node, Any, Any]] = [(node, (), ())]
    seen = {None}
    while pending:
        node, factors, divisors = pending.pop()
        if node in seen:
            continue
        seen.add(node)
        name = _operation(node.__class__)
        if name in ("NllLoss", "NllLoss2D"):
            kind = _REDUCTIONS.get(node._saved_reduction, "other")
            terms.append(Term(node, kind, (), node._saved_total_weight.item, factors, divisors))
            continue
        edges = node.next_functions
        first, second = edges[0][0] if edges else None, edges[1][0] if len(edges) > 1 else None
        if name == "Mul" and (first is None or second is None):
            factors += (_constant(node._saved_self if first is None else node._saved_other),)
        elif name == "Div" and second is None:
            divisors += (_constant(node._saved_other),)
        elif name in ("Mean", "Sum") and _reduces_single_numbers(node, first):
            divisors += (float(node._saved_self_sym_numel),) if name == "Mean" else ()
        elif name not in _LINEAR and not _has_learnt_factor(name, first, second):
            kind, counts, denominator = _reduction(node, name, first, rows)
            if kind == "sum" and not divisors:
                factors += _normalised_weights(first)
            terms.append(Term(node, kind, counts, denominator, factors, divisors))
            continue
        for child, _ in reversed(edges):
            pending.append((child, factors, divisors))
    return terms


def _normalised_weights(node: Node) -> tuple[Tensor, ...]:
    """Return the sum of the weights in `losses * weights` if it is 1. Their sum is then a mean in disguise."""
    if not node.name().startswith("MulBackward") or all(child for child, _ in node.next_functions):
        return ()
    weights = node._saved_self if node.next_functions[0][0] is None else node._saved_other
    is_normalised = weights.ndim and weights.numel() and abs(weights.sum() - 1) < 0.01 and weights.max() < 1
    return (weights.sum(),) if is_normalised else ()


def _has_learnt_factor(name: str, first: Node, second: Node) -> bool:
    if name == "Mul":
        return not (_uses_batch(first) and _uses_batch(second))
    return name == "Div" and not _uses_batch(second)


@cache
def _operation(kind: type) -> str:
    """Return the name of a node's operation: "Mean" for `MeanBackward0`."""
    return re.sub(r"Backward\d*$", "", kind.__name__)


@cache
def _is_layer(kind: type) -> bool:
    """Return whether a node is a layer. Lookups in tables and compiled code are functions with their own backward."""
    return issubclass(kind, torch.autograd.function.BackwardCFunction) or bool(_LAYER.search(kind.__name__))


def _constant(value: Any) -> Tensor | float:
    if not isinstance(value, Tensor):
        return float(value)
    # Autograd keeps a Python number as a tensor, which differs from others only in that any dtype overrules its own.
    if value.is_cpu and value.dtype in (torch.float64, torch.int64):
        narrow = _NARROW[value.is_floating_point()]
        if torch.result_type(value, narrow) == narrow.dtype:
            return float(value)
    return value


def _reduces_single_numbers(node: Node, child: Node) -> bool:
    """Return whether a mean or a sum is that of one loss, or of stacked losses."""
    shape = node._saved_self_sym_sizes
    return not shape or (
        _operation(child.__class__) in ("Stack", "Cat") and len(child.next_functions) == math.prod(shape)
    )


def _reduction(node: Node, name: str, child: Node, rows: int) -> tuple[Kind, tuple[int, ...], Denominator]:
    """Return the `kind`, the `counts` and the `denominator` of a term."""
    is_on_layer = _is_layer(child.__class__)
    if not (is_on_layer or _uses_batch(node)):
        return "penalty", (), None
    if name == "CompiledFunction":
        return "other", (), compiled_denominator(node, rows)
    if name == "Mean" and _operation(child.__class__) == "Mean":
        return _reduction(child, name, child.next_functions[0][0], rows)
    if kind := _REDUCTIONS.get(name):
        shape = node._saved_self_sym_sizes
    elif kind := _REDUCTIONS.get(getattr(node, "_saved_reduction", 0)):
        shape = node._saved_self.shape
    elif name == "Pow" and getattr(child, "_saved_ord", math.nan) == getattr(node, "_saved_exponent", None):
        # `x.norm() ** 2` is a sum of squares.
        kind, shape = "sum", child._saved_self.shape
    else:
        return "other", (), None
    size = math.prod(shape)
    if not is_on_layer and _has_averaged_rows(child, kind, rows, size):
        return "other", (), None
    # "batchmean" divides by the first axis, and a cross entropy with probabilities by all but the second.
    return kind, (size, shape[0], size // shape[1]) if len(shape) > 1 and size else (size,), None


def _has_averaged_rows(node: Node, kind: str, rows: int, size: int) -> bool:
    """Return whether the rows may have been combined between the last layer and a term, as in `x.mean(0).sum()`."""
    while node is not None and not _is_layer(node.__class__) and (name := _operation(node.__class__)) not in _PRODUCTS:
        inputs = [child for child, _ in node.next_functions]
        if name == "Mean" or (name, kind) == ("Sum", "mean"):
            if _reduces_first_axis(node) or (kind == "sum" and node._saved_self_sym_sizes[0] != rows):
                return True
        elif (name, kind) == ("Div", "sum") and inputs[0] is not None and not any(inputs[1:]):
            divisor = _constant(node._saved_other)
            if divisor.numel() == 1 if isinstance(divisor, Tensor) else divisor in (rows, size):
                return True
        node = next(filter(None, inputs), None)
    return False


def _reduces_first_axis(node: Node) -> bool:
    # Autograd returns a negative axis as an unsigned number.
    axes = getattr(node, "_saved_dim", None) or (0,)
    return 0 in axes or 2**64 - len(node._saved_self_sym_sizes) in axes


def _uses_batch(node: Node) -> bool:
    """Return whether data enters below a node. Otherwise its result is the same on all ranks."""
    pending, seen = [node], {None}
    while pending:
        if (node := pending.pop()) in seen:
            continue
        seen.add(node)
        if _is_layer(node.__class__):
            return True
        edges = node.next_functions
        if len(edges) == 2 and (edges[0][0] is None or edges[1][0] is None):
            name, (child, index) = _operation(node.__class__), edges[edges[0][0] is None]
            if name in _PRODUCTS or (name in _BROADCASTS and _size(child, index) < _size(node, 0)):
                return True
        pending += [child for child, _ in edges]
    return False


def _size(node: Node, output: int) -> int:
    return math.prod(node._input_metadata[output].shape)
