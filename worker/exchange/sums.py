"""Adds the gradients of a worker's shards in the order of the sum tree, so that one push carries many."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.tensors.sum_tree import Node, PartialSums, SumTree
from paramserver.worker.exchange.buffers import Buffer


class Addend(NamedTuple):
    """One shard's gradient in a `Sum`."""

    #: Its shard, step, sample count and loss.
    push: pb.Push
    #: The number of its embedding rows on each server; empty without tables.
    rows: Sequence[int]


class Sum(NamedTuple):
    """One gradient, or the gradients of a subtree added up. With a codec, its values are not rounded yet."""

    #: In the order of their shards.
    addends: list[Addend]
    buffer: Buffer

    @property
    def first(self) -> pb.Push:
        """The header of its first gradient."""
        return self.addends[0].push

    @property
    def node(self) -> Node:
        """Its place in the sum tree."""
        return self.first.shard, len(self.addends)

    def header(self, server: int) -> pb.Push:
        """Return the header of its push to a server. Without other addends and rows, all servers share one."""
        (first, rows), *rest = self.addends
        if not (rows or rest):
            return first
        header = pb.Push()
        header.CopyFrom(first)
        if rows:
            header.rows = rows[server]
        for push, rows in rest:
            addend = header.rest.add(term=push.term, samples=push.samples, loss=push.loss)
            if push.HasField("denominator"):
                addend.denominator = push.denominator
            if rows:
                addend.rows = rows[server]
        return header


class Summation:
    """The sums of one piece of work.

    Args:
        shards: the assigned shards.
        add: returns the sum of the left and the right half of a subtree.
    """

    def __init__(self, tree: SumTree, shards: Sequence[int], add: Callable[[Sum, Sum], Awaitable[Sum]]) -> None:
        self._partial = PartialSums[Sum](tree, shards)
        self._add = add

    def take_left_of(self, shard: int) -> Sum | None:
        """Return the sum that waits for a shard's gradient, if any. The caller adds both, and passes that to `take`."""
        return self._partial.pop_left_of((shard, 1))

    async def take(self, total: Sum) -> Sum | None:
        """Add a gradient as far as possible. Return the sum that it completes, if that is ready to be pushed."""
        while (node := total.node) not in self._partial.complete:
            if (halves := self._partial.pair(node, total)) is None:
                return None
            total = await self._add(*halves)
        return total
