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

#: The number of chunks to aim for. Sending the last chunk overlaps with no computation, which favours small chunks, but
#: each chunk costs a message.
_TARGET_CHUNKS = 64
_MIN_CHUNK_BYTES = 1 << 15
_MAX_CHUNK_BYTES = 1 << 20


class VectorEncoding(Protocol):
    """What the bytes of a round's vectors mean."""

    nbytes: int
    #: Chunks begin at multiples of this many bytes.
    unit: int

    def add(self, left: Array, right: Array, out: Array, start: int, node: Node, /) -> None:
        """Add the two halves of a node, from byte `start` on. All arrays are uint8, and `out` may be an operand."""


def chunk_bytes(encoding: VectorEncoding, machines: int) -> int:
    """Return the length of each chunk but the last."""
    wanted = (
        _MAX_CHUNK_BYTES
        if machines == 1
        else min(max(encoding.nbytes // _TARGET_CHUNKS, _MIN_CHUNK_BYTES), _MAX_CHUNK_BYTES)
    )
    return (wanted + encoding.unit - 1) // encoding.unit * encoding.unit


class Vector(NamedTuple):
    """A flat vector in memory that is reused in later rounds."""

    #: The bytes of the vector, as uint8.
    values: Array
    #: The shared memory that holds the values; None if they are private.
    memory: SharedVector | None = None
    #: A random number, which the memory holds until its next use.
    stamp: int = 0

    @property
    def is_intact(self) -> bool:
        """Whether its owner has not used the memory again."""
        return self.memory is None or int(self.memory.sequence[0]) == self.stamp


class VectorPool:
    """Reuses vectors across rounds, because allocating new pages takes longer than the addition itself.

    Only the loop's thread acquires vectors. The vectors of a failed round never return to the pool, so a late chunk
    cannot reach a later round.
    """

    def __init__(self) -> None:
        self.free: list[Vector] = []
        #: Whether new vectors should be in shared memory.
        self.uses_shared_memory = False

    def acquire(self, nbytes: int) -> Vector:
        """Return a vector whose content is undefined."""
        uses_shared_memory = self.uses_shared_memory and shared_memory.AVAILABLE
        free = self.free
        while free:
            values, memory, _ = free.pop()
            if values.size == nbytes and (memory is not None or not uses_shared_memory):
                break
        else:
            memory = SharedVector.create(nbytes, np.dtype(np.uint8)) if uses_shared_memory else None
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
        self._tree = tree
        self._encoding = encoding
        self._pool = pool
        self._post = post
        self._partial = PartialSums[Vector](tree, shards)
        self.machines = machines
        self.chunk_bytes = chunk_bytes(encoding, machines)
        #: The subtree that ends with the current shard.
        self._node = tree.root
        #: The nodes from the current shard up to `_node`, each with the sum of its left half.
        self._left_halves: list[tuple[Node, Vector]] = []
        self._unwritten: set[int] = set()

    def begin(self, shard: int) -> None:
        """Begin a shard, whose vector the loop then writes to `values`."""
        self._node = (shard, 1)
        self._left_halves = []
        self._vector = self._pool.acquire(self._encoding.nbytes)
        while (left := self._partial.pop_left_of(self._node)) is not None:
            self._node = self._tree.parent[self._node]
            self._left_halves.append((self._node, left))
        self._unwritten = {*range(0, self._encoding.nbytes, self.chunk_bytes)}

    @property
    def values(self) -> Array:
        """The bytes of the current shard."""
        return self._vector.values

    @property
    def sends_chunks(self) -> bool:
        """Whether the chunks of the current shard leave this process as soon as they are written."""
        return self._node in self._partial.complete and self._node != self._tree.root

    def mark_written(self, starts: Iterable[int]) -> None:
        """Add and post the chunks that begin at these bytes. The loop must not touch them again."""
        starts = sorted(starts)
        self._unwritten.difference_update(starts)
        if self._left_halves:
            for start in starts:
                chunk = self.values[start : start + self.chunk_bytes]
                for node, left in self._left_halves:
                    self._encoding.add(left.values[start : start + chunk.size], chunk, chunk, start, node)
        if starts and self._node in self._partial.complete:
            self._post(self._node, self._vector, starts)

    def end(self) -> None:
        """End the shard, and mark its remaining chunks as written."""
        self.mark_written(self._unwritten)
        self._pool.free.extend(left for _, left in self._left_halves)
        if self._node not in self._partial.complete:
            self._partial.pair(self._node, self._vector)
