"""Holds pending gradients, and sums the gradients of an update.

A gradient is held block by block, as views of its messages or of memory that its worker shares. Only complete and
valid gradients get here.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from paramserver.wire.layout import Array

#: Number of gradients added to the sum in one pass. Adding them one by one would read and write the sum each time. With
#: up to eight workers, all gradients are added in the pass that applies the update.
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


class PendingGradients:
    """Holds gradients until an update takes them.

    If every update is the plain sum over `summed_shards` shards, gradients are added early to free their memory:
    `AT_ONCE` in one pass, and in shard order, so that the bits do not depend on the order of arrival. Lent gradients
    and the last few of a round are left to the update, which adds them while a block is in cache.

    Otherwise the gradients are held separately, so a round needs memory for one whole gradient per shard.
    """

    def __init__(self, summed_shards: int = 0) -> None:
        self._summed_shards = summed_shards
        #: The blocks of the gradients that are not in the sum, by shard.
        self.held: dict[int, list[Array]] = {}
        #: The blocks of the sum over the first `_added` shards. Every round reuses their memory.
        self._sum: list[Array] = []
        self._added = 0

    def hold(self, shard: int, blocks: list[Array], is_lent: bool = False) -> None:
        """Hold the shard's next gradient by reference; it must not change until `take`.

        A gradient that `is_lent` is in its worker's memory, so adding it early would free nothing.
        """
        self.held[shard] = blocks
        while self._summed_shards and not is_lent:
            # The first pass takes one extra gradient, since there is no sum yet to add to.
            turn = range(self._added, (self._added or 1) + AT_ONCE)
            if turn.stop >= self._summed_shards or not all(each in self.held for each in turn):
                return
            self._sum = self._sum or [np.empty_like(block) for block in blocks]
            for total, terms in zip(self._sum, self._pop(turn), strict=True):
                sum_up(terms, total)
            self._added = turn.stop

    def terms(self, shards: Sequence[int]) -> list[Terms]:
        """Return the terms of each block: the sum so far, if there is one, and the gradients of `shards`."""
        before = [self._sum] if self._added else []
        return [list(terms) for terms in zip(*before, *[self.held[shard] for shard in shards], strict=True)]

    def take(self, shards: Sequence[int]) -> list[Terms]:
        """Release the gradients of `shards`, in ascending order, and return the terms of their sum."""
        left = shards[self._added :]
        if self._summed_shards and self.held.keys() != set(left):
            raise AssertionError(f"a round of {len(shards)} shards was applied before all gradients were in")
        terms, self._added = self._pop(left), 0
        return terms

    def _pop(self, shards: Sequence[int]) -> list[Terms]:
        terms = self.terms(shards)
        for shard in shards:
            del self.held[shard]
        return terms
