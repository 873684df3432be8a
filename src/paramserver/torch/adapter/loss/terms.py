"""Reads from a loss's graph which means and sums over the batch it adds up. Only weighted sums wait for a GPU."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

from torch import Tensor

from paramserver.torch.adapter.loss import graph
from paramserver.torch.adapter.loss.compiled import compiled_denominator
from paramserver.torch.adapter.loss.graph import Node, operation, uses_batch

#: A penalty does not depend on the batch. A term is "other" if the graph does not tell, and then counts by the rows.
#: A "joint" term, such as the root of a mean, is not the sum of anything that the ranks could compute apart.
Kind = Literal["mean", "sum", "penalty", "joint", "other"]
#: Returns the denominator that a node has saved, if it has one. This can wait for a GPU.
Denominator = Callable[[], float] | None

#: Operations that pass single numbers on, or add them up.
_LINEAR = {"Add", "Sub", "Rsub", "Neg", "ToCopy", "Clone", "View", "Unsqueeze", "Squeeze", "Stack", "Cat"}
#: The kind of a term, by its operation or by the `reduction` of one of PyTorch's losses.
_REDUCTIONS: dict[str | int, Kind] = {"Mean": "mean", "Sum": "sum", "Nansum": "sum", 1: "mean", 2: "sum"}
#: Operations that make a term "joint" if their single result depends on all rows.
_NOT_LINEAR = {"Sqrt", "Rsqrt", "Pow", "Exp", "Log", "Log2", "Log10", "Log1P", "Mul", "Div", "Reciprocal"}
_NOT_LINEAR |= {"LinalgVectorNorm", "Norm", "Std", "Var", "Logsumexp"}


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
    #: The length of a sum that does not run over all rows. It may be a penalty, or the sum of a piece of the batch.
    piece: int = 0


def terms_of(node: Node, rows: int, factors: tuple[Tensor | float, ...] = ()) -> list[Term]:
    """Return the terms of a single number that was computed from `rows` rows. Their order depends only on the code."""
    terms = []
    pending: list[tuple[Node, Any, Any]] = [(node, factors, ())]
    seen = {None}
    while pending:
        node, factors, divisors = pending.pop()
        if node in seen:
            continue
        seen.add(node)
        name = operation(node)
        if name in ("NllLoss", "NllLoss2D"):
            kind = _REDUCTIONS.get(node._saved_reduction, "other")
            terms.append(Term(node, kind, (), node._saved_total_weight.item, factors, divisors))
            continue
        inputs = [child for child, _ in node.next_functions if child is not None]
        scaled_by, operand = graph.scaling(node)
        if scaled_by == "Mul":
            factors += (operand,)
        elif scaled_by == "Div":
            divisors += (operand,)
        elif name in ("Mean", "Sum") and _reduces_single_numbers(node, inputs[0]):
            divisors += (float(node._saved_self_sym_numel),) if name == "Mean" else ()
        elif name not in _LINEAR and not _has_learnt_factor(name, inputs):
            term = Term(node, *_reduction(node, inputs[0] if inputs else None, rows), factors, divisors)
            terms.append(_checked_sum(term, inputs[0], rows) if term.kind == "sum" else term)
            continue
        pending += [(child, factors, divisors) for child in reversed(inputs)]
    return terms


def _has_learnt_factor(name: str, inputs: list[Node]) -> bool:
    if name == "Mul":
        return not all(map(uses_batch, inputs))
    return name == "Div" and not uses_batch(inputs[-1])


def _reduces_single_numbers(node: Node, child: Node) -> bool:
    """Return whether a mean or a sum is that of one loss, or of stacked losses."""
    shape = node._saved_self_sym_sizes
    is_stacked = operation(child) in ("Stack", "Cat", "Unsqueeze")
    return not shape or (is_stacked and len(child.next_functions) == math.prod(shape))


def _reduction(node: Node, child: Node, rows: int) -> tuple[Kind, tuple[int, ...], Denominator]:
    """Return the `kind`, the `counts` and the `denominator` of a term."""
    name, is_on_layer = operation(node), graph.is_layer(child)
    if not (is_on_layer or uses_batch(node)):
        return "penalty", (), None
    if name == "CompiledFunction":
        return "other", (), compiled_denominator(node, rows)
    if name == "Mean" and operation(child) == "Mean":
        return _reduction(child, child.next_functions[0][0], rows)
    if name == "Mean" and graph.sums_only_rows(child, rows):
        return "sum", (math.prod(child._saved_self_sym_sizes), rows), None
    if kind := _REDUCTIONS.get(name):
        shape = node._saved_self.shape if name == "Nansum" else node._saved_self_sym_sizes
    elif kind := _REDUCTIONS.get(getattr(node, "_saved_reduction", 0)):
        shape = node._saved_self.shape
    elif name == "Pow" and getattr(child, "_saved_ord", math.nan) == getattr(node, "_saved_exponent", None):
        # `x.norm() ** 2` is a sum of squares.
        kind, shape, node = "sum", child._saved_self.shape, child
    elif getattr(node, "_saved_ord", None) == 1 or (name == "Dot" and all(each for each, _ in node.next_functions)):
        kind, shape = "sum", node._saved_self.shape
    else:
        return "joint" if name in _NOT_LINEAR and graph.runs_over_rows(node, rows) else "other", (), None
    size = math.prod(shape)
    if not is_on_layer and graph.has_averaged_rows(node, kind == "sum", rows):
        return "other", (), None
    # "batchmean" divides by the first axis, and a cross entropy with probabilities by all but the second.
    return kind, (size, shape[0], size // shape[1]) if len(shape) > 1 and size else (size,), None


def _checked_sum(term: Term, child: Node, rows: int) -> Term:
    """Return a sum as "other" unless it certainly adds up the rows, because only then may its gradient be scaled."""
    if any(isinstance(each, Tensor) for each in term.divisors):
        return term
    if not (hasattr(term.node, "_saved_reduction") or graph.runs_over_rows(term.node, rows)):
        return term._replace(kind="other", counts=(), piece=0 if term.divisors else term.counts[:2][-1])
    if term.divisors:
        return term
    if graph.differentiates_input(term.node):
        return term._replace(kind="other", counts=())
    # In `(losses * weights).sum()`, weights that add up to 1 make a mean.
    name, weights = graph.scaling(child)
    if name == "Mul" and isinstance(weights, Tensor) and abs(weights.sum() - 1) < 0.01 and weights.max() < 1:
        if weights.min() == weights.max():
            return term._replace(kind="mean", counts=(weights.numel(),))
        return term._replace(factors=(*term.factors, weights.sum()))
    return term
