"""Gradients that wait for their update, and the sum of those that make one.

A gradient is held block by block, as views of its messages or of memory that its worker shares. Only complete and
valid gradients get here.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import numpy as np

from paramserver.wire.layout import Array

#: Gradients that are added in one pass over the sum. One by one, the sum would be read and written for each. With
#: up to eight workers, the pass that applies the update adds all of them.
AT_ONCE = 7

#: One or more arrays whose sum, from first to last, is a block of the gradient.
Terms = list[Array]


def sum_up(terms: Terms, out: Array) -> None:
    """Write the sum of the terms, from first to last, to `out`."""
    if len(terms) == 1:
        np.copyto(out, terms[0])
        return
    np.add(terms[0], terms[1], out=out)
    for values in terms[2:]:
        np.add(out, values, out=out)


class Reduction(Protocol):
    """Holds gradients until an update takes them."""

    def hold(self, shard: int, blocks: list[Array], is_lent: bool = False, /) -> None:
        """Hold the shard's next gradient by reference; it must not change until `take`.

        A gradient that `is_lent` is in its worker's memory, and needs none of this process.
        """

    def take(self, shards: Sequence[int]) -> list[Terms]:
        """Release the gradients of `shards`, and return, for each block, the terms that add up to their sum."""


class RoundSum:
    """The sum over all shards in shard order, so that the bits do not depend on the order of arrival.

    To free their memory, gradients are added to the sum `AT_ONCE` in one pass, once those of all lower shards are.
    Lent gradients and the last ones are left to `take`: the update adds them while a block is in cache, so each is
    read from memory once.
    """

    def __init__(self, shards: int, size: int, block: int, dtype: np.dtype[np.generic]) -> None:
        self._shards = shards
        self._size = size
        self._dtype = dtype
        #: Allocated for the first pass.
        self._sum: Array | None = None
        self._places = [slice(start, min(start + block, size)) for start in range(0, size, block)]
        #: Number of shards whose sum is in `_partial`.
        self._added = 0
        #: The sum so far, per block: slices of `_sum`.
        self._partial: list[Array] = []
        #: Gradients that are not in the sum yet.
        self._early: dict[int, list[Array]] = {}

    def hold(self, shard: int, blocks: list[Array], is_lent: bool = False) -> None:
        """Hold a gradient, and add the next ones to the sum if that frees memory."""
        self._early[shard] = blocks
        while not is_lent and (turn := self._next_turn()):
            self._add_up([self._early.pop(shard) for shard in turn])

    def _next_turn(self) -> range:
        """Return the shards to add now; none if a pass is not worth it yet."""
        # The first pass takes one more, since there is no sum yet to add to.
        turn = range(self._added, self._added + AT_ONCE + (self._added == 0))
        return turn if turn.stop < self._shards and all(shard in self._early for shard in turn) else range(0)

    def _add_up(self, gradients: list[list[Array]]) -> None:
        if self._sum is None:
            self._sum = np.full(self._size, 0, self._dtype)
        sums = [self._sum[place] for place in self._places]
        before = [self._partial] if self._partial else []
        for total, *terms in zip(sums, *before, *gradients, strict=True):
            sum_up(terms, total)
        self._partial = sums
        self._added += len(gradients)

    def take(self, shards: Sequence[int]) -> list[Terms]:
        """Return the sum so far and the gradients that are left to add.

        `shards`, in order, are all of them, or those that are behind while the others wait for them.
        """
        left = [self._early.pop(shard) for shard in shards if shard >= self._added and shard in self._early]
        if self._added + len(left) != len(shards) or self._early:
            raise AssertionError(f"a round of {len(shards)} shards was applied before all gradients were in")
        terms = [list(block) for block in zip(*([self._partial] if self._partial else []), *left, strict=True)]
        self._added, self._partial = 0, []
        return terms


class Separate:
    """Holds every gradient separately, because it is not known yet which of them make an update.

    A round takes the memory of a whole gradient for each shard.
    """

    def __init__(self) -> None:
        self._held: dict[int, list[Array]] = {}

    def hold(self, shard: int, blocks: list[Array], _is_lent: bool = False, /) -> None:
        """Hold a gradient."""
        self._held[shard] = blocks

    def held(self, shard: int) -> list[Array]:
        """Return the gradient of a shard in blocks."""
        return self._held[shard]

    def terms(self, shards: Sequence[int]) -> list[Terms]:
        """Return, for every block, the block of each of these gradients in the order given."""
        return [list(terms) for terms in zip(*(self._held[shard] for shard in shards), strict=True)]

    def take(self, shards: Sequence[int]) -> list[Terms]:
        """Return `terms` and release the gradients."""
        terms = self.terms(shards)
        for shard in shards:
            del self._held[shard]
        return terms
