"""Holds pending gradients, and adds those of an update in the order of the sum tree.

A gradient, or a worker's sum of several, is held block by block, as views of its messages or of memory that its worker
shares. Only complete and valid gradients get here.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple, Protocol

import numpy as np

from paramserver.server.engine.events import GradientHeader
from paramserver.wire.errors import ModelError
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.codecs import Origin, codec_named, covering, round_in_place
from paramserver.wire.tensors.layout import Array, Layout
from paramserver.wire.tensors.sum_tree import Node, Plan, name_of, sum_tree

#: One or two arrays whose sum is a block of the gradient. The update does the last addition, in the same pass.
Terms = list[Array]


class Blocks(Protocol):
    """The gradient of an update."""

    def __getitem__(self, index: int, /) -> Terms:
        """Return the terms of a block."""


class Held(NamedTuple):
    """The values of a gradient on this server."""

    blocks: list[Array]
    #: The values, extended by the neighbours that the codec rounds together with them, see `covering`. None if there
    #: are no such neighbours.
    covering: Array | None = None


class PendingGradients:
    """Holds gradients until an update takes them.

    A round needs memory for each sum that it receives, which is usually one for each worker.

    Args:
        layout: this server's part of θ.
        block: the number of elements in a block.
    """

    def __init__(self, job: Job, layout: Layout, block: int) -> None:
        self._job, self._layout, self._block = job, layout, block
        self._codec = codec_named(job.wire.push)
        #: By subtree. On a follower they may overlap, if shards were computed again.
        self.held: dict[Node, Held] = {}

    def hold(self, node: Node, values: Held) -> None:
        """Hold a gradient by reference; it must not change until it is released."""
        self.held[node] = values

    def release(self, headers: Sequence[GradientHeader]) -> None:
        """Forget the gradients of an update."""
        if len(headers) > 1 or headers[0].rest:
            # No gradient outlives its round.
            self.held.clear()
        else:
            del self.held[headers[0].node]

    def separately(self, headers: Sequence[GradientHeader]) -> list[list[Array]]:
        """Return the values of these gradients for each block."""
        return [list(each) for each in zip(*[self.held[c.node].blocks for c in headers], strict=True)]

    def summed(self, headers: Sequence[GradientHeader]) -> Blocks:
        """Return the sum of these gradients. A block is added up when it is read, while it is in the cache.

        Raises:
            ModelError: now or when a block is read, if a sum exceeds the range of the codec.
        """
        if len(headers) <= (2 if self._codec is None else 1):
            return self.separately(headers)
        nodes = tuple(c.node for c in headers)
        plan, held, step = _plan(self._job.data.shards, nodes), [self.held[node] for node in nodes], headers[0].step
        wider = [each.covering for each in held if each.covering is not None]
        if not wider:
            return _LazySum(self, plan, [each.blocks for each in held], step)
        start = covering(self._layout, self._codec).start
        own = self._add(plan, wider, step, start)[self._layout.start - start :][: self._layout.size]
        return [[own[first : first + self._block]] for first in range(0, own.size, self._block)]

    def terms(self, plan: Plan, arrays: Sequence[Array], step: int, index: int) -> Terms:
        """Return the terms of the block with this index, of which `arrays` has each gradient's values."""
        offset = self._layout.start + index * self._block
        if self._codec is not None or isinstance(plan, int):
            return [self._add(plan, arrays, step, offset)]
        return [self._add(half, arrays, step, offset) for half in plan[1:]]

    def _add(self, plan: Plan, arrays: Sequence[Array], step: int, offset: int) -> Array:
        if isinstance(plan, int):
            return arrays[plan]
        node, left, right = plan
        first = self._add(left, arrays, step, offset)
        total: Array = np.add(first, self._add(right, arrays, step, offset), None if isinstance(left, int) else first)
        # A worker would have encoded this sum to send it, so it is rounded in the same way here.
        codec = self._codec
        if codec and not round_in_place(codec, total, Origin(self._job.train.seed, node[0], step, offset, node[1])):
            raise ModelError(
                f"{name_of(node)}, step {step}: the sum of the gradients exceeds the range of wire.push = "
                f"{self._job.wire.push!r}; use 'full' or a smaller batch"
            )
        return total


class _LazySum:
    def __init__(self, pending: PendingGradients, plan: Plan, gradients: list[list[Array]], step: int) -> None:
        self._pending, self._plan, self._gradients, self._step = pending, plan, gradients, step

    def __getitem__(self, index: int, /) -> Terms:
        return self._pending.terms(self._plan, [blocks[index] for blocks in self._gradients], self._step, index)


@lru_cache(maxsize=4)
def _plan(shards: int, nodes: tuple[Node, ...]) -> Plan:
    """Return `SumTree.plan`, which is the same in most rounds."""
    return sum_tree(shards).plan(nodes)
