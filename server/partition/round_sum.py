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


class GradientBlocks(Protocol):
    """The gradient of an update."""

    def __getitem__(self, index: int, /) -> Terms:
        """Return the terms of a block."""


class GradientValues(NamedTuple):
    """The values of a gradient on this server."""

    blocks: list[Array]
    #: The values, extended by the neighbours that the codec rounds together with them, see `covering`. None if there
    #: are no such neighbours.
    covering: Array | None = None


class PendingGradients:
    """Holds gradients until an update applies them.

    A round needs memory for each sum that it receives, which is usually one for each worker.

    Args:
        layout: this server's part of θ.
        block: the number of elements in a block.
    """

    def __init__(self, job: Job, layout: Layout, block: int) -> None:
        self._job = job
        self._layout = layout
        self._block = block
        self._codec = codec_named(job.wire.push)
        #: The pending gradients by subtree. On a follower, subtrees may overlap, if shards were computed again.
        self.held: dict[Node, GradientValues] = {}

    def hold(self, node: Node, values: GradientValues) -> None:
        """Hold a gradient by reference; it must not change until it is released."""
        self.held[node] = values

    def release(self, headers: Sequence[GradientHeader]) -> None:
        """Forget the gradients of an update."""
        if len(headers) > 1 or headers[0].summed_with:
            # A round has closed, so also drop any gradients that it did not use.
            self.held.clear()
        else:
            del self.held[headers[0].node]

    def separately(self, headers: Sequence[GradientHeader]) -> list[list[Array]]:
        """Return these gradients without adding them: for each block, a list with one array per gradient."""
        return [list(terms) for terms in zip(*[self.held[header.node].blocks for header in headers], strict=True)]

    def summed(self, headers: Sequence[GradientHeader]) -> GradientBlocks:
        """Return the sum of these gradients. A block is added up when it is read, while it is in the cache.

        Raises:
            ModelError: now or when a block is read, if a sum exceeds the range of the codec.
        """
        # The update can add two terms itself, unless a codec has to round their sum.
        max_terms = 2 if self._codec is None else 1
        if len(headers) <= max_terms:
            return self.separately(headers)
        nodes = tuple([header.node for header in headers])
        plan = _plan(self._job.data.shards, nodes)
        gradients = [self.held[node] for node in nodes]
        step = headers[0].step
        coverings = [gradient.covering for gradient in gradients if gradient.covering is not None]
        if not coverings:
            return _LazySum(self, plan, [gradient.blocks for gradient in gradients], step)
        start = covering(self._layout, self._codec).start
        server_part = self._add(plan, coverings, step, start)[self._layout.start - start :][: self._layout.size]
        return [[server_part[first : first + self._block]] for first in range(0, server_part.size, self._block)]

    def terms(self, plan: Plan, arrays: Sequence[Array], step: int, index: int) -> Terms:
        """Return the terms of block `index`. `arrays` holds that block of each gradient."""
        offset = self._layout.start + index * self._block
        if self._codec is not None or isinstance(plan, int):
            return [self._add(plan, arrays, step, offset)]
        return [self._add(half, arrays, step, offset) for half in plan[1:]]

    def _add(self, plan: Plan, arrays: Sequence[Array], step: int, offset: int) -> Array:
        if isinstance(plan, int):
            return arrays[plan]
        node, left, right = plan
        left_sum = self._add(left, arrays, step, offset)
        right_sum = self._add(right, arrays, step, offset)
        # An intermediate sum may be overwritten, but a worker's gradient must not be.
        out = None if isinstance(left, int) else left_sum
        total: Array = np.add(left_sum, right_sum, out)
        # A worker would have encoded this sum to send it, so it is rounded in the same way here.
        codec = self._codec
        if codec and not round_in_place(codec, total, Origin(self._job.train.seed, node[0], step, offset, node[1])):
            raise ModelError(
                f"{name_of(node)}, step {step}: the sum of the gradients exceeds the range of wire.push = "
                f"{self._job.wire.push!r}; use 'full' or a smaller batch"
            )
        return total


class _LazySum:
    """A sum of gradients that computes each block when it is read."""

    def __init__(self, pending: PendingGradients, plan: Plan, gradients: list[list[Array]], step: int) -> None:
        self._pending = pending
        self._plan = plan
        self._gradients = gradients
        self._step = step

    def __getitem__(self, index: int, /) -> Terms:
        return self._pending.terms(self._plan, [blocks[index] for blocks in self._gradients], self._step, index)


@lru_cache(maxsize=4)
def _plan(shards: int, nodes: tuple[Node, ...]) -> Plan:
    """Return `SumTree.plan`, which is the same in most rounds."""
    return sum_tree(shards).plan(nodes)
