"""Finds the denominator of a PyTorch loss: the number of targets that it averages over, or their total weight.

The denominator is read from the autograd graph, so it does not matter where the loss is computed, or how the
targets were shifted and masked. Call these functions before the backward pass, which frees the graph.
"""

from __future__ import annotations

from typing import Any, Literal, NamedTuple

import torch

#: Values of the argument `reduction` in the graph.
_MEAN, _SUM = 1, 2
#: Operations that leave the denominator of a single number unchanged.
_LINEAR = {"Add", "Sub", "Rsub", "Neg", "ToCopy", "Clone", "View", "Squeeze", "Unsqueeze"}
#: Operations that turn a parameter into a penalty.
_OF_PENALTIES = {"Sum", "Mean", "Pow", "Abs", "LinalgVectorNorm"}
#: Maximum number of operations between a mean and the mask that selects its values.
_MASK_DISTANCE = 4


class Term(NamedTuple):
    """A summand of a loss.

    Attributes:
        kind: "counted" is a mean over targets that PyTorch has counted, "divided" a sum that the user has divided,
            "rows" any other mean, and "sum" a sum that was not divided.
        denominator: only for "counted" and "divided".
    """

    kind: Literal["counted", "divided", "rows", "sum", "unknown"]
    denominator: float = 0.0


def terms_of(loss: torch.Tensor) -> list[Term]:
    """Return the summands of a loss, without penalties on parameters, which are the same in every shard."""
    try:
        return _terms(loss.grad_fn)
    except RecursionError:
        return [Term("unknown")]


def graph_without_values() -> torch.autograd.graph.saved_tensors_hooks:
    """Return a context in which the graph keeps only what `terms_of` reads, so it takes almost no memory."""

    def pack(tensor: torch.Tensor) -> torch.Tensor:
        return tensor.detach() if tensor.numel() <= 1 else tensor.new_zeros(()).expand(tensor.shape)

    return torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor)


def denominator_of(terms: list[Term], rows: int) -> float:
    """Return the denominator of a loss with these terms. If their denominators differ, "counted" terms decide."""
    if counted := [term.denominator for term in terms if term.kind == "counted"]:
        return max(counted)
    if terms and all(term.kind == "divided" for term in terms):
        return max(term.denominator for term in terms)
    return rows


def divides_by_zero(loss: torch.Tensor) -> bool:
    """Return whether any part of a loss is divided by a 0 that does not depend on the parameters."""
    waiting, seen = [loss.grad_fn], {None, loss.grad_fn}
    while waiting and (node := waiting.pop()) is not None:
        if _is_divided_by_data(node) and not torch.as_tensor(_saved(node, "other")).all():
            return True
        is_counted = _name(node).startswith("NllLoss") and _saved(node, "reduction") == _MEAN
        if is_counted and not _saved(node, "total_weight"):
            return True
        new = set(_inputs(node)) - seen
        seen |= new
        waiting += new
    return False


def _terms(node: Any) -> list[Term]:
    if node is None or _is_penalty(node):
        return []
    name, inputs = _name(node), _inputs(node)
    if name in _LINEAR or (name == "Mul" and len(inputs) == 1):
        return [term for each in inputs for term in _terms(each)]
    if _is_divided_by_data(node) and torch.as_tensor(_saved(node, "other")).numel() == 1:
        return [_divided(term, abs(float(_saved(node, "other")))) for term in _terms(inputs[0])]
    reduction = {"Mean": _MEAN, "Sum": _SUM}.get(name) or getattr(node, "_saved_reduction", None)
    if name in ("Mean", "Sum") and not _saved(node, "self_sym_sizes"):
        return _terms(inputs[0])
    if reduction == _SUM:
        return [Term("rows" if _name(inputs[0]) in ("Mean", "Stack") else "sum")]
    if reduction != _MEAN:
        return [Term("unknown")]
    if name.startswith("NllLoss"):
        return [Term("counted", float(_saved(node, "total_weight")))]
    if (name == "Mean" or hasattr(type(node), "_saved_self")) and _is_masked(node):
        shape = _saved(node, "self_sym_sizes") if name == "Mean" else _saved(node, "self").shape
        return [Term("counted", torch.Size(shape).numel())]
    return [Term("rows")]


def _divided(term: Term, divisor: float) -> Term:
    if term.kind == "sum":
        return Term("divided", divisor)
    return Term("divided", term.denominator * divisor) if term.kind == "divided" else term


def _is_divided_by_data(node: Any) -> bool:
    return _name(node) == "Div" and all(each is None for each, _ in node.next_functions[1:])


def _is_penalty(node: Any) -> bool:
    while _name(node) in _OF_PENALTIES:
        node = _inputs(node)[0]
    return _name(node) == "AccumulateGrad"


def _is_masked(node: Any) -> bool:
    """Return whether a mean is over values that a mask has selected, as in `errors[mask].mean()`."""
    for _ in range(_MASK_DISTANCE):
        if not (inputs := _inputs(node)):
            break
        node = inputs[0]
        if _name(node) == "MaskedSelect":
            return True
        if _name(node) == "Index":
            first = _saved(node, "indices")[0]
            return first is not None and first.dtype == torch.bool
    return False


def _name(node: Any) -> str:
    return type(node).__name__.partition("Backward")[0]


def _inputs(node: Any) -> list[Any]:
    return [each for each, _ in node.next_functions if each is not None]


def _saved(node: Any, argument: str) -> Any:
    return getattr(node, f"_saved_{argument}")
