"""The sum of a round as docs/wire-format.md defines it, written without the package's code."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

#: Rounds the sum of the shards (first, count), as a codec does.
Rounding = Callable[[Any, int, int], Any]


def tree_sum(gradients: Sequence[Any], rounded: Rounding = lambda values, _first, _count: values) -> Any:
    """Return the sum of one gradient for each shard, of which some may be None. They must be rounded already."""

    def of_range(first: int, count: int) -> Any:
        if count == 1:
            return gradients[first]
        groups = max(n for n in range(2, count + 1) if count % n == 0 and all(n % d for d in range(2, n)))
        return of_groups(first, groups, count // groups)

    def of_groups(first: int, groups: int, size: int) -> Any:
        if groups == 1:
            return of_range(first, size)
        half = groups - groups // 2
        left, right = of_groups(first, half, size), of_groups(first + half * size, groups - half, size)
        if left is None or right is None:
            return right if left is None else left
        return rounded(left + right, first, groups * size)

    return of_range(0, len(gradients))
