"""A gradient or a sum of gradients in its send buffer, and the header with which it is pushed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.tensors.sum_tree import Node
from paramserver.worker.exchange.buffers import Buffer


@dataclass(slots=True)
class Addend:
    """One shard's gradient in a `Sum`, without its values. For the fields, see `Push` in the protocol."""

    shard: int
    term: int
    step: int
    version: int
    samples: int
    loss: float
    denominator: float | None
    #: The number of its embedding rows on each server; empty without tables.
    rows: Sequence[int]
    #: Only programs have these, and their gradients are never summed.
    skipped: Sequence[int] = ()
    position: str = ""


class Sum:
    """One gradient, or the gradients of a subtree added up. With a codec, its values are not rounded yet.

    Args:
        addends: the gradients, in the order of their shards.
    """

    __slots__ = ("addends", "buffer", "first")

    def __init__(self, addends: list[Addend], buffer: Buffer) -> None:
        self.addends = addends
        self.first = addends[0]
        self.buffer = buffer

    @property
    def node(self) -> Node:
        """The sum's place in the sum tree."""
        return self.first.shard, len(self.addends)

    def write_header(self, push: pb.Push, server: int) -> None:
        """Write this sum's header into the push for server number `server`."""
        first = self.first
        push.shard = first.shard
        push.step = first.step
        push.version = first.version
        if first.skipped:
            push.skipped.extend(first.skipped)
        if first.position and not server:
            push.position = first.position
        for addend in self.addends:
            part = push if addend is first else push.rest.add()
            part.term = addend.term
            part.samples = addend.samples
            part.loss = addend.loss
            if addend.denominator is not None:
                part.denominator = addend.denominator
            if addend.rows:
                part.rows = addend.rows[server]
