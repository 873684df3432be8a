"""Questions about the part of autograd's graph that lies below a term of a loss."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

#: A node of autograd's graph.
Node = Any

#: Operations that are applied to data, unlike those of a penalty on the parameters.
_LAYER = re.compile(r"Addmm|Linear$|Conv|Embedding|Native\w+Norm|Rnn|Attention|Ctc")
#: Operations that take their indices or targets from data.
_SELECTION = re.compile(r"Index|Gather|MaskedSelect|NllLoss")
#: These are layers if one operand has no gradient.
_PRODUCTS = {"Mm", "Bmm", "Mv"}
#: These are layers if an operand without a gradient makes the result larger.
_BROADCASTS = {"Add", "Sub", "Mul", "Div"}
#: An integer and a float with few bits.
_NARROW = torch.empty((), dtype=torch.int8, device="cpu"), torch.empty((), dtype=torch.half, device="cpu")


class _Kind(NamedTuple):
    name: str
    is_layer: bool
    takes_data: bool


@cache
def _describe(kind: type) -> _Kind:
    # Lookups in tables and compiled code are functions with their own backward.
    is_layer = issubclass(kind, torch.autograd.function.BackwardCFunction) or bool(_LAYER.search(kind.__name__))
    takes_data = is_layer or bool(_SELECTION.search(kind.__name__))
    return _Kind(re.sub(r"Backward\d*$", "", kind.__name__), is_layer, takes_data)


def operation(node: Node) -> str:
    """Return the name of a node's operation: "Mean" for `MeanBackward0`."""
    return _describe(node.__class__).name


def is_layer(node: Node) -> bool:
    """Return whether a node is a layer of a model."""
    return _describe(node.__class__).is_layer


def constant(value: Any) -> Tensor | float:
    """Return a saved operand, as a float if the loop has written a Python number."""
    if not isinstance(value, Tensor):
        return float(value)
    # Autograd keeps a Python number as a tensor, which differs from others only in that any dtype overrules its own.
    if value.is_cpu and value.dtype in (torch.float64, torch.int64):
        narrow = _NARROW[value.is_floating_point()]
        if torch.result_type(value, narrow) == narrow.dtype:
            return float(value)
    return value


def scaling(node: Node) -> tuple[str, Tensor | float]:
    """Return "Mul" or "Div" and the operand, if a node scales its input by something without a gradient; else ""."""
    name = operation(node)
    if name in ("Mul", "Div"):
        first, *second = (child for child, _ in node.next_functions)
        if first is not None and not any(second):
            return name, constant(node._saved_other)
        if first is None and name == "Mul":
            return name, constant(node._saved_self)
    return "", 1.0


def _below(top: Node, is_end: Callable[[Node], bool]) -> Iterator[Node]:
    """Yield each node from which this one was computed, down to and including those that end the search."""
    pending, seen = [child for child, _ in top.next_functions], {None}
    while pending:
        if (node := pending.pop()) not in seen:
            seen.add(node)
            yield node
            if not is_end(node):
                pending += [child for child, _ in node.next_functions]


def _ends_model(node: Node) -> bool:
    return is_layer(node) or operation(node) in _PRODUCTS


def uses_batch(top: Node) -> bool:
    """Return whether data may enter at or below a node. Otherwise its result is the same on all ranks."""
    return _may_take_data(top) or any(map(_may_take_data, _below(top, lambda _: False)))


def _may_take_data(node: Node) -> bool:
    if _describe(node.__class__).takes_data:
        return True
    edges = node.next_functions
    if len(edges) != 2 or (edges[0][0] is not None and edges[1][0] is not None):
        return False
    name, (child, index) = operation(node), edges[edges[0][0] is None]
    return name in _PRODUCTS or (name in _BROADCASTS and _shape(child, index).numel() < _shape(node).numel())


def _shape(node: Node, output: int = 0) -> torch.Size:
    return torch.Size(node._input_metadata[output].shape)


def has_averaged_rows(top: Node, is_sum: bool, rows: int) -> bool:
    """Return whether the rows may have been combined between the last layers and a term, as in `x.mean(0).sum()`."""
    for node in _below(top, _ends_model):
        if _ends_model(node) or not node.next_functions:
            continue
        if not _shape(node) or _pools_rows(node, is_sum, rows):
            if uses_batch(node):
                return True
        elif is_sum and _divides_by_rows(*scaling(node), rows):
            return True
    return False


def _pools_rows(node: Node, is_sum: bool, rows: int) -> bool:
    name = operation(node)
    if name != "Mean" and (name != "Sum" or is_sum):
        return False
    shape = node._saved_self_sym_sizes
    # Autograd returns a negative axis as an unsigned number.
    axes = [
        axis if axis < len(shape) else axis + len(shape) - 2**64 for axis in getattr(node, "_saved_dim", ()) or (0,)
    ]
    return 0 in axes or (is_sum and (shape[0] != rows or any(shape[axis] == rows for axis in axes)))


def sums_only_rows(node: Node, rows: int) -> bool:
    """Return whether a node is `x.sum(0)`, and that axis has the rows. Sequences may have them on the second."""
    if operation(node) != "Sum" or getattr(node, "_saved_dim", None) != (0,):
        return False
    first, *others = node._saved_self_sym_sizes
    return first == rows and others[:1] != [rows] and not has_averaged_rows(node, True, rows)


def _divides_by_rows(name: str, operand: Tensor | float, rows: int) -> bool:
    if isinstance(operand, Tensor):
        return name == "Div" and operand.numel() == 1
    divisor = abs(operand if name == "Div" or not operand else 1 / operand)
    return divisor > 1 and math.isclose(divisor / rows, round(divisor / rows))


def runs_over_rows(top: Node, rows: int) -> bool:
    """Return whether a term has values of each row. It may instead be a penalty, such as `weight[ids].sum()`."""
    inner = (node for node in _below(top, _ends_model) if node.next_functions)
    return any(rows in each.shape for node in inner for each in node._input_metadata)


def differentiates_input(top: Node) -> bool:
    """Return whether the loop also gets the gradient of something other than parameters, which must not be scaled."""
    leaves = (node.variable for node in _below(top, lambda _: False) if hasattr(node, "variable"))
    # The lookups of tables have an empty leaf.
    return any(not isinstance(leaf, nn.Parameter) and leaf.numel() for leaf in leaves)
