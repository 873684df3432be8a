"""Adds the gradients of a worker's shards in the order of the sum tree, so that one push carries many."""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.wire.tensors.sum_tree import PartialSums, SumTree
from paramserver.worker.exchange.exchange import Exchange
from paramserver.worker.exchange.sums import Sum
from paramserver.worker.runner import Runner, Stopwatch

#: Vectors of at least this size are added in threads, so that heartbeats continue and several cores share the work.
MIN_THREADED_ADD_BYTES = 1 << 23


class Summation:
    """The partial sums of one turn, in which the worker computes `shards`."""

    def __init__(
        self, tree: SumTree, shards: Sequence[int], exchange: Exchange, runner: Runner, stopwatch: Stopwatch
    ) -> None:
        self._partial = PartialSums[Sum](tree, shards)
        self._exchange = exchange
        self._runner = runner
        self._stopwatch = stopwatch

    async def add_all(self, gradients: Sequence[Sum]) -> list[Sum]:
        """Add gradients to the partial sums, and return the sums that are now ready to be pushed."""
        totals = [await self._insert(gradient) for gradient in gradients]
        return [total for total in totals if total is not None]

    def pop_left_of(self, shard: int) -> Sum | None:
        """Remove and return the sum that waits for a shard, if any. The caller adds to it, and then calls `add_all`."""
        return self._partial.pop_left_of((shard, 1))

    async def _insert(self, total: Sum) -> Sum | None:
        """Add a gradient up the tree. Return the finished sum, or None if it has to wait for another shard."""
        while (node := total.node) not in self._partial.complete:
            if (halves := self._partial.pair(node, total)) is None:
                return None
            total = await self._add(*halves)
        return total

    async def _add(self, left: Sum, right: Sum) -> Sum:
        exchange = self._exchange
        if left.buffer.flat.nbytes < MIN_THREADED_ADD_BYTES:
            with self._stopwatch:
                exchange.add(left, right, slice(0, left.buffer.flat.size))
        else:
            ranges = exchange.ranges(self._runner.processes)
            await self._stopwatch.gather([self._runner.in_thread(exchange.add, left, right, part) for part in ranges])
        return exchange.finish_sum(left, right)
