"""Adds the chunks of one round under one plan.

A chunk goes from a process to the reducer of its machine, and on to the reducer that owns it. The sum returns to every
reducer, and from there to the processes. All additions follow the sum tree, so the bits depend neither on timing, nor on
the chunks, nor on the plan. This is a reduce-scatter and an all-gather, with the sum within each machine of Jiang et
al., "A Unified Architecture for Accelerating Distributed DNN Training in Heterogeneous GPU/CPU Clusters", 2020.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.tensors.layout import Array
from paramserver.wire.tensors.sum_tree import Node, sum_tree
from paramserver.wire.transport.data_channel import MAX_PIECE_BYTES
from paramserver.worker.all_reduce.vectors import Vector, VectorEncoding, chunk_bytes

#: Stands in for the node of a finished sum.
SUM: Node = (0, 0)

#: Sends a process a chunk: its node, its first byte, its values, and the vector that contains it, if any.
Send = Callable[[str, Node, int, Array, Vector | None], None]


class Chunk(NamedTuple):
    """A range of a vector, as another process has described it."""

    sender: str
    node: Node
    vector_bytes: int
    start: int
    data: Array
    #: Its vector, if that is in shared memory.
    whole: Vector | None

    def is_cut(self, nbytes: int, length: int) -> bool:
        """Return whether this is one of the ranges that result from cutting `nbytes` bytes every `length` bytes."""
        rest = nbytes - self.start
        return self.vector_bytes == nbytes and not self.start % length and 0 < self.data.size == min(length, rest)

    def is_of_finished_sum(self, nbytes: int) -> bool:
        """Return whether this is a whole sum of `nbytes` bytes, or one of the messages in which it travels."""
        return self.node == SUM and (self.is_cut(nbytes, MAX_PIECE_BYTES) or self.is_cut(nbytes, nbytes or 1))


class ProcessRole:
    """What a plan means for one of its processes."""

    def __init__(self, plan: pb.Plan, name: str) -> None:
        self.name, self.plan = name, plan.number
        [machine] = [each.processes for each in plan.machines if any(p.name == name for p in each.processes)]
        [self.shards] = [[*each.shards] for each in machine if each.name == name]
        self.tree = sum_tree(sum(len(p.shards) for each in plan.machines for p in each.processes))
        #: The reducer of this machine, its other processes, and the subtrees that it sends.
        self.reducer, *self.others = (each.name for each in machine)
        self.subtrees = {*self.tree.cover(shard for each in machine for shard in each.shards)}
        self.reducers = [each.processes[0].name for each in plan.machines]
        self.owners = [each.processes[0].name for each in plan.machines if each.owns]
        #: The subtrees that the reducer of this machine receives, with their senders.
        self.senders = {node: each.name for each in machine[1:] for node in self.tree.cover(each.shards)}
        for other in (each.processes for each in plan.machines if each.processes[0].name != self.reducer):
            self.senders |= dict.fromkeys(self.tree.cover(s for each in other for s in each.shards), other[0].name)

    @property
    def peers(self) -> list[str]:
        """The processes with which this one exchanges chunks."""
        if self.name != self.reducer:
            return [self.reducer]
        remote = self.reducers if self.name in self.owners else self.owners
        return [*self.others, *(each for each in remote if each != self.name)]


class GatherBuffer:
    """A sum whose chunks arrive in any order, perhaps twice."""

    def __init__(self, vector: Vector) -> None:
        self.vector, self._missing, self._starts = vector, vector.values.size, set[int]()

    @property
    def is_complete(self) -> bool:
        """Whether all chunks are here."""
        return self._missing <= 0

    def put(self, start: int, data: Array, whole: Vector | None = None) -> None:
        """Take a chunk, or the whole sum in the memory of another process."""
        if whole is not None:
            self.vector, self._missing = whole, 0
        elif not self.is_complete and start not in self._starts:
            # numpy copies nothing if the chunk is already in its place.
            self.vector.values[start : start + data.size] = data
            self._missing -= data.size
            self._starts.add(start)


class Reduction:
    """The work of one process. Unless it is the reducer of its machine, it only sends its chunks and gets the sum.

    The sum overwrites the last vector of this process. That is safe, because each chunk is used before its sum exists.
    """

    #: Set by the first call of `add_local`, which comes before any other.
    total: GatherBuffer

    def __init__(self, role: ProcessRole, encoding: VectorEncoding, send: Send) -> None:
        self._role, self.encoding, self._send = role, encoding, send
        self._chunk_bytes = chunk_bytes(encoding, len(role.reducers))
        #: The vectors of this process, by their subtrees.
        self.own: dict[Node, Vector] = {}
        #: The chunks that wait for their other half, each with whether it may be overwritten.
        self._waiting: dict[tuple[int, Node], tuple[Array, bool]] = {}
        self._taken: set[tuple[int, Node]] = set()

    def add_local(self, node: Node, vector: Vector, starts: list[int]) -> None:
        """Take chunks of this process; see `Post`."""
        if node not in self.own:
            self.own[node], self.total = vector, GatherBuffer(vector)
        for start in starts:
            data = vector.values[start : start + self._chunk_bytes]
            if self._role.name == self._role.reducer:
                self._reduce_scatter(node, start, data, is_own=True)
            else:
                self._send(self._role.reducer, node, start, data, vector)

    def receive(self, chunk: Chunk) -> bool:
        """Take a chunk from another process; return False if it is a duplicate or has no place in the plan."""
        if (chunk.start, chunk.node) in self._taken or not self._expects(chunk):
            return False
        self._taken.add((chunk.start, chunk.node))
        if chunk.node == SUM:
            self._store_sum(chunk.start, chunk.data, chunk.whole)
        else:
            self._reduce_scatter(chunk.node, chunk.start, chunk.data, is_own=chunk.whole is None)
        return True

    def _expects(self, chunk: Chunk) -> bool:
        role, sender, owner = self._role, chunk.sender, self._owner(chunk.start)
        if role.name != role.reducer:
            return sender == role.reducer and chunk.is_of_finished_sum(self.encoding.nbytes)
        if not chunk.is_cut(self.encoding.nbytes, self._chunk_bytes):
            return False
        if chunk.node == SUM:
            return sender == owner and chunk.whole is None
        return sender == role.senders.get(chunk.node) and (owner == role.name or sender in role.others)

    def _owner(self, start: int) -> str:
        # In turn, so that every stretch of the backward pass keeps every link busy.
        return self._role.owners[start // self._chunk_bytes % len(self._role.owners)]

    def _reduce_scatter(self, node: Node, start: int, data: Array, is_own: bool) -> None:
        role, tree, owner = self._role, self._role.tree, self._owner(start)
        while node != tree.root:
            if owner != role.name and node in role.subtrees:
                self._send(owner, node, start, data, None)
                return
            left, right = tree.halves[parent := tree.parent[node]]
            if (waiting := self._waiting.pop((start, right if node == left else left), None)) is None:
                self._waiting[start, node] = data, is_own
                return
            other, is_other_own = waiting
            if parent == tree.root:
                out = self.total.vector.values[start : start + data.size]
            else:
                out = data if is_own else other if is_other_own else np.empty_like(data)
            first, second = (data, other) if node == left else (other, data)
            self.encoding.add(first, second, out, start, parent)
            node, data, is_own = parent, out, True
        self._all_gather(start, data)

    def _all_gather(self, start: int, data: Array) -> None:
        """Give every reducer the final sum of a chunk that this process owns."""
        for reducer in self._role.reducers:
            if reducer != self._role.name:
                self._send(reducer, SUM, start, data, None)
        self._store_sum(start, data, None)

    def _store_sum(self, start: int, data: Array, whole: Vector | None) -> None:
        self.total.put(start, data, whole)
        if self.total.is_complete and self._role.name == self._role.reducer:
            for other in self._role.others:
                self._send(other, SUM, 0, self.total.vector.values, self.total.vector)
