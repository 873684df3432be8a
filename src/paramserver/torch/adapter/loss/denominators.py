"""What a rank's gradient must count by, so that the mean over the ranks is the gradient of the whole batch.

A mean counts by its denominator. A sum counts by the rank's rows, once it is scaled up to the whole batch. A penalty
is right with any weight. The ranks cannot ask each other, so all must choose the same unit, whatever their data.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from paramserver.torch.adapter.batches import Part
from paramserver.torch.adapter.loss.graph import operation
from paramserver.torch.adapter.loss.terms import Term
from paramserver.wire.errors import ModelError

#: The weight of a rank without a target. With 0, a step in which no rank has one would lose a penalty's gradient.
NO_TARGETS = 2.0**-70

_GIVEN_GRADIENT = (
    "the loop passes a gradient to backward(), so its loss may be a mean or a sum over this rank's part of the batch. "
    "Call backward() on the loss itself. If it is a mean, you can instead pass its number of terms to run.push, as in "
    "samples=len(x)"
)


class Factors:
    """Tells `0.01 * x.sum()` from `1 / len(x) * x.sum()` on a part of 100 rows, by the steps with other parts."""

    def __init__(self) -> None:
        #: For each number of rows, the factors of the sums in the latest step that had it.
        self._seen: dict[int, set[float]] = {}

    def resolved(self, terms: Sequence[Term], rows: int) -> list[Term]:
        """Return the terms with 1 for each such factor that is a constant, and a tensor for each that is in doubt."""
        others = [factors for count, factors in self._seen.items() if count != rows]
        sums = [term for term in terms if term.kind == "sum"]
        self._seen[rows] = {each for term in sums for each in term.factors if isinstance(each, float)}

        def resolve(factor: Tensor | float) -> Tensor | float:
            if not (isinstance(factor, float) and _inverses([factor], rows) and _is_round(factor)):
                return factor
            if not others:
                return torch.tensor(factor, dtype=torch.float64)
            return 1.0 if any(factor in each for each in others) else factor

        return [
            term._replace(factors=tuple(map(resolve, term.factors))) if term.kind == "sum" else term for term in terms
        ]


def sums_to_scale(terms: Sequence[Term], part: Part) -> list[Term]:
    """Return the sums that nothing has turned into a mean. If a sum is in doubt, the push will refuse them all."""
    sums = [term for term in terms if term.kind == "sum"]
    if any(_count_of_sum(term, part) is None for term in sums):
        return []
    return [term for term in sums if not (term.divisors or _divisors(term, len(part.rows)))]


def denominator_of(terms: Sequence[Term], part: Part, is_zero: Callable[[], bool]) -> float:
    """Return the weight of a rank whose loss has these terms; `NO_TARGETS` if they are means over nothing.

    Args:
        is_zero: returns whether the loss is exactly 0.

    Raises:
        ModelError: if no single weight is right, or the graph does not tell which.
    """
    rows = len(part.rows)
    if sum(term.piece for term in terms) == rows < part.batch_size:
        raise ModelError(_explain_unclear("computed in pieces"))
    if terms[0].node is None and rows < part.batch_size:
        raise ModelError(_GIVEN_GRADIENT)
    # With one such term for each row, the loop has computed its rows apart.
    joint = [term for term in terms if term.kind == "joint" and all(map(float, term.factors))]
    if 0 < len(joint) < rows < part.batch_size:
        raise ModelError(_explain_joint(operation(joint[0].node)))
    if len(terms) > 1 or terms[0].factors:
        of_batch = [term for term in terms if term.kind != "penalty"]
        # A loop may multiply a term by 0 to switch it off, or to stand in for a loss without targets.
        terms = [term for term in of_batch if all(map(float, term.factors))]
        if not terms:
            return NO_TARGETS if of_batch else rows
    if len(terms) == 1:
        count = _count(terms[0], part, is_zero)
        if terms[0].kind == "mean" and terms[0].divisors:
            # As in `(losses * mask).mean() / mask.mean()`.
            count *= math.prod(abs(each.item()) for each in terms[0].divisors if isinstance(each, Tensor))
        return count or NO_TARGETS
    single_rows = _losses_of_single_rows(terms, part) if len(terms) >= part.sizes[0] else set()
    means = _pieces_of_means([term for term in terms if term.node not in single_rows], part, is_zero)
    totals = [rows, *means] if single_rows else means
    # Denominators that are multiples of one count are likely to have the same ratios on the other ranks.
    is_equal = math.isclose(min(totals), max(totals), rel_tol=1e-5)
    is_even = is_equal or _are_multiples(totals, rows) or _are_multiples(totals, round(min(totals)))
    if not is_even and rows < part.batch_size:
        raise ModelError(_explain_mixed(totals, rows))
    return (totals[0] if is_even else rows) or NO_TARGETS


def _pieces_of_means(terms: Sequence[Term], part: Part, is_zero: Callable[[], bool]) -> list[float]:
    """Return the denominators of the terms. Those that give their values the same weight are pieces of one mean."""
    means: list[tuple[Term, float, list[float]]] = []
    for term in terms:
        count = _count(term, part, is_zero)
        divisor = math.prod(map(float, term.divisors)) * (count if term.kind == "mean" else 1)
        weight = math.prod(map(float, term.factors)) / (divisor or math.nan)
        for first, first_weight, counts in means:
            if type(first.node) is type(term.node) and math.isclose(first_weight, weight, rel_tol=1e-6):
                counts.append(count)
                break
        else:
            means.append((term, weight, [count]))
    totals = []
    for first, _, counts in means:
        # Each piece may have been divided by the whole count, as in `piece.sum() / len(x)`.
        is_own = first.kind == "mean" or (counts[0] in first.counts and counts[0] != len(part.rows))
        totals.append(sum(counts) if is_own or len(set(counts)) > 1 else counts[0])
    return totals


def _count(term: Term, part: Part, is_zero: Callable[[], bool]) -> float:
    """Return a term's denominator."""
    if term.kind != "sum":
        return term.denominator() if term.denominator else term.counts[0] if term.counts else len(part.rows)
    count = _count_of_sum(term, part)
    if count is None:
        divisors = _divisors(term, len(part.rows))
        raise ModelError(_explain_unclear(f"divided by {max(divisors):g}" if divisors else "scaled by a number"))
    if isinstance(count, Tensor):
        count = abs(count.item())
        # `mask.sum().clamp(min=1)` hides a count of 0.
        return 0 if count <= 1 and is_zero() else count
    return count


def _count_of_sum(term: Term, part: Part) -> Tensor | float | None:
    """Return the divisor that makes a sum a mean, or the rows if it has none; None if the graph does not tell."""
    rows = len(part.rows)
    numbers = _divisors(term, rows)
    if numbers and numbers[-1] in term.counts:
        return numbers[-1]
    if rows in numbers:
        return rows
    if tensors := [each for each in term.divisors if isinstance(each, Tensor)]:
        return tensors[-1]
    if multiples := [each for each in numbers if each % rows == 0 and each != part.batch_size]:
        return multiples[-1]
    is_plain = (
        not numbers and not any(isinstance(each, Tensor) for each in term.factors) and not _may_hide_rows(term, rows)
    )
    return rows if is_plain or rows == part.batch_size else None


def _may_hide_rows(term: Term, rows: int) -> bool:
    """Return whether a factor looks like `beta / len(x)`: people write round numbers, and only `beta` is one."""
    if not any(not _is_round(each) and _is_round(each * rows) for each in term.factors):
        return False
    # PyTorch's label smoothing ends with this operation, and divides its factor by the number of classes.
    return operation(term.node.next_functions[0][0]) != "MaskedFill"


def _is_round(number: float) -> bool:
    return math.isclose(number, float(f"{number:.2g}"))


def _divisors(term: Term, rows: int) -> list[float]:
    """Return the Python numbers that divide a term, the innermost last. These include `1 / len(x)` as a factor."""
    return _inverses(term.factors, rows) + [abs(each) for each in term.divisors if isinstance(each, float)]


def _inverses(factors: Sequence[Tensor | float], rows: int) -> list[float]:
    inverses = [1 / abs(each) for each in factors if isinstance(each, float) and 0 < abs(each) < 0.5]
    return [float(count) for count in (rows, 2 * rows) for each in inverses if math.isclose(each, count)]


def _losses_of_single_rows(terms: Sequence[Term], part: Part) -> set[object]:
    """Return the nodes of a mean that has a loss for each row. It counts by the rows, whatever those losses do."""
    # A constant can equal the rows of only some ranks, so all ranks test for the sizes of all parts.
    for size in part.sizes:
        # A whole factor is the size of a piece, as in `loss * len(piece) / len(x)`.
        nodes = {
            term.node
            for term in terms
            if size in _divisors(term, size)
            and not any(isinstance(each, float) and each > 1 and each.is_integer() for each in term.factors)
        }
        if len(nodes) >= size:
            return nodes
    return set()


def _are_multiples(counts: Sequence[float], unit: int) -> bool:
    return min(unit, *counts) > 0 and all(abs(math.remainder(each, unit)) < 1e-3 for each in counts)


def _explain_mixed(denominators: Sequence[float], rows: int) -> str:
    listed = ", ".join(f"{each:g}" for each in [*dict.fromkeys(denominators)][:5])
    return (
        f"the loss adds up means with different denominators ({listed} for this rank's {rows} rows), so the ranks' "
        "parts of a batch do not give the gradient of the whole batch. Use one rank, or pass split=False to connect: "
        "a step then accumulates one whole batch from each rank. If the odd term does not use the batch, or to "
        "average the losses of the parts as DDP does, pass samples=len(x) to run.push"
    )


def _explain_joint(name: str) -> str:
    return (
        f"the loss combines the rows of its batch in a way that is not linear ({name}), as RMSE, Dice and norms do, so "
        "the ranks' parts do not give the gradient of the whole batch. Use one rank. To compute it on each part, as "
        "DDP does, pass samples=len(x) to run.push"
    )


def _explain_unclear(how: str) -> str:
    return (
        f"the loss has a sum over this rank's part of the batch that is {how}, so it may be a mean or a sum. If it "
        "is a mean, pass its number of terms to run.push, as in samples=count. If it is a sum, or is divided by a "
        "constant, write `that_sum * run.batch_size / len(x)`, where x is this rank's part"
    )
