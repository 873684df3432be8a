"""A gradient or a sum of gradients in its send buffer, and the header with which it is pushed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.tensors.sum_tree import Node
from paramserver.worker.exchange.buffers import Buffer


class Addend(NamedTuple):
    """One shard's gradient in a `Sum`."""

    #: The gradient's shard, step, sample count and loss.
    push: pb.Push
    #: The number of its embedding rows on each server; empty without tables.
    rows: Sequence[int]


class Sum(NamedTuple):
    """One gradient, or the gradients of a subtree added up. With a codec, its values are not rounded yet."""

    #: The gradients, in the order of their shards.
    addends: list[Addend]
    buffer: Buffer

    @property
    def first(self) -> pb.Push:
        """The header of its first gradient."""
        return self.addends[0].push

    @property
    def node(self) -> Node:
        """The sum's place in the sum tree."""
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
