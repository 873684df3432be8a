"""The vectors of a script: their memory, their chunks, and the sum of the shards within one process."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple, Protocol

import numpy as np

from paramserver.wire.tensors.layout import Array
from paramserver.wire.tensors.sum_tree import Node, PartialSums, SumTree
from paramserver.wire.transport import shared_memory
from paramserver.wire.transport.shared_memory import SharedVector

#: The last chunk cannot overlap with anything, so it should be short. But each chunk costs a message.
_PIECES, _SHORTEST, _LONGEST = 64, 1 << 15, 1 << 20


class VectorEncoding(Protocol):
    """What the bytes of a round's vectors mean."""

    nbytes: int
    #: Chunks begin at multiples of this many bytes.
    unit: int

    def add(self, left: Array, right: Array, out: Array, start: int, node: Node, /) -> None:
        """Add the two halves of a node, from byte `start` on. All arrays are uint8, and `out` may be an operand."""


def chunk_bytes(encoding: VectorEncoding, machines: int) -> int:
    """Return the length of each chunk but the last."""
    wanted = _LONGEST if machines == 1 else min(max(encoding.nbytes // _PIECES, _SHORTEST), _LONGEST)
    return -(-wanted // encoding.unit) * encoding.unit


class Vector(NamedTuple):
    """One use of some memory."""

    #: uint8.
    values: Array
    #: None if other processes cannot read it.
    memory: SharedVector | None = None
    #: A random number, which the memory holds until its next use.
    stamp: int = 0

    @property
    def is_intact(self) -> bool:
        """Whether its owner has not used the memory again."""
        return self.memory is None or int(self.memory.sequence[0]) == self.stamp


class VectorPool:
    """Keeps vectors for the next round, because new pages take longer than the addition.

    Only the loop's thread takes vectors. Those of a round that has failed are never returned, so no late chunk of it
    can reach a later round.
    """

    def __init__(self) -> None:
        self.free: list[Vector] = []
        #: Whether new vectors should be in shared memory.
        self.shares = False

    def acquire(self, nbytes: int) -> Vector:
        """Return a vector with any content."""
        shares, free = self.shares and shared_memory.AVAILABLE, self.free
        while free:
            values, memory, _ = free.pop()
            if values.size == nbytes and (memory is not None or not shares):
                break
        else:
            memory = SharedVector.create(nbytes, np.dtype(np.uint8)) if shares else None
            values = np.zeros(nbytes, np.uint8) if memory is None else memory.values
        if memory is None:
            return Vector(values)
        memory.sequence[0] = stamp = int.from_bytes(os.urandom(8))
        return Vector(values, memory, stamp)


#: Gets a subtree that is complete in this process, its vector, and the first bytes of the chunks that are ready.
Post = Callable[[Node, Vector, list[int]], None]


class LocalSum:
    """Adds the shards of one process in one round, chunk by chunk, while the loop computes them in order.

    Args:
        machines: the number of machines in the round.
    """

    _vector: Vector

    def __init__(
        self,
        tree: SumTree,
        shards: Collection[int],
        encoding: VectorEncoding,
        machines: int,
        pool: VectorPool,
        post: Post,
    ) -> None:
        self._tree, self._encoding, self._pool, self._post = tree, encoding, pool, post
        self._partial = PartialSums[Vector](tree, shards)
        self.machines, self.chunk_bytes = machines, chunk_bytes(encoding, machines)
        #: The subtree that ends with the current shard, and the nodes on the way there, each with its left half.
        self._node, self._lefts = tree.root, list[tuple[Node, Vector]]()
        self._unwritten: set[int] = set()

    def begin(self, shard: int) -> None:
        """Begin a shard, whose vector the loop then writes to `values`."""
        self._node, self._lefts, self._vector = (shard, 1), [], self._pool.acquire(self._encoding.nbytes)
        while (left := self._partial.pop_left_of(self._node)) is not None:
            self._node = self._tree.parent[self._node]
            self._lefts.append((self._node, left))
        self._unwritten = {*range(0, self._encoding.nbytes, self.chunk_bytes)}

    @property
    def values(self) -> Array:
        """The bytes of the current shard."""
        return self._vector.values

    @property
    def leaves(self) -> bool:
        """Whether the chunks of the current shard leave this process as soon as they are written."""
        return self._node in self._partial.complete and self._node != self._tree.root

    def mark_written(self, starts: Iterable[int]) -> None:
        """Take the chunks that begin at these bytes. The loop must not touch them again."""
        starts = sorted(starts)
        self._unwritten.difference_update(starts)
        for start in starts if self._lefts else ():
            own = self.values[start : start + self.chunk_bytes]
            for node, left in self._lefts:
                self._encoding.add(left.values[start : start + own.size], own, own, start, node)
        if starts and self._node in self._partial.complete:
            self._post(self._node, self._vector, starts)

    def end(self) -> None:
        """End the shard, and take the rest of its chunks."""
        self.mark_written(self._unwritten)
        self._pool.free.extend(left for _, left in self._lefts)
        if self._node not in self._partial.complete:
            self._partial.pair(self._node, self._vector)
