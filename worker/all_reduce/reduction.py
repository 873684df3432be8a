"""The all-reduce of one round under one plan.

In the reduce-scatter, a chunk goes from a process to the reducer of its machine, and on to the reducer that owns it. In
the all-gather, its sum goes to every reducer, and from there to the other processes. All additions follow the sum tree,
so the result does not depend on the timing, the chunks or the plan.

Source: the sum within each machine is from Jiang et al., "A Unified Architecture for Accelerating Distributed DNN
Training in Heterogeneous GPU/CPU Clusters", 2020.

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

#: Sends a chunk. Gets the receiver, the node, the first byte, the values, and the vector that contains them, if any.
Send = Callable[[str, Node, int, Array, Vector | None], None]


class Chunk(NamedTuple):
    """A range of a vector, as another process has described it."""

    sender: str
    node: Node
    vector_bytes: int
    start: int
    data: Array
    #: The vector that contains the chunk, if it is in shared memory.
    whole: Vector | None

    def fits_chunking(self, nbytes: int, length: int) -> bool:
        """Return whether this is one of the ranges that result from cutting `nbytes` bytes every `length` bytes."""
        rest = nbytes - self.start
        return self.vector_bytes == nbytes and not self.start % length and 0 < self.data.size == min(length, rest)

    def is_of_finished_sum(self, nbytes: int) -> bool:
        """Return whether this is a whole sum of `nbytes` bytes, or one of the messages in which it travels."""
        return self.node == SUM and (
            self.fits_chunking(nbytes, MAX_PIECE_BYTES) or self.fits_chunking(nbytes, nbytes or 1)
        )


class ProcessRole:
    """What a plan means for one of its processes."""

    def __init__(self, plan: pb.Plan, name: str) -> None:
        self.name = name
        self.plan = plan.number
        machines = [machine.processes for machine in plan.machines]
        [local] = [processes for processes in machines if any(process.name == name for process in processes)]
        [self.shards] = [[*process.shards] for process in local if process.name == name]
        self.tree = sum_tree(sum(len(process.shards) for processes in machines for process in processes))
        #: The reducer of this machine.
        self.reducer = local[0].name
        #: The processes of this machine, except its reducer.
        self.local_peers = [process.name for process in local[1:]]
        #: The subtrees whose sums this machine sends.
        self.subtrees = {*self.tree.cover(shard for process in local for shard in process.shards)}
        self.reducers = [processes[0].name for processes in machines]
        #: The reducers that compute the final sums of chunks.
        self.owners = [machine.processes[0].name for machine in plan.machines if machine.owns]
        #: The subtrees that the reducer of this machine receives, with their senders.
        self.senders = {node: process.name for process in local[1:] for node in self.tree.cover(process.shards)}
        for processes in machines:
            if processes[0].name != self.reducer:
                subtrees = self.tree.cover(shard for process in processes for shard in process.shards)
                self.senders |= dict.fromkeys(subtrees, processes[0].name)

    @property
    def peers(self) -> list[str]:
        """The processes with which this one exchanges chunks."""
        if self.name != self.reducer:
            return [self.reducer]
        remote = self.reducers if self.name in self.owners else self.owners
        return [*self.local_peers, *(each for each in remote if each != self.name)]


class GatherBuffer:
    """Collects the chunks of a sum, which arrive in any order, perhaps twice."""

    def __init__(self, vector: Vector) -> None:
        self.vector = vector
        self._missing = vector.values.size
        self._starts = set[int]()

    @property
    def is_complete(self) -> bool:
        """Whether all chunks are here."""
        return self._missing <= 0

    def put(self, start: int, data: Array, whole: Vector | None = None) -> None:
        """Store a chunk, or refer to the whole sum in the memory of another process."""
        if whole is not None:
            self.vector = whole
            self._missing = 0
        elif not self.is_complete and start not in self._starts:
            # numpy copies nothing if the chunk is already in its place.
            self.vector.values[start : start + data.size] = data
            self._missing -= data.size
            self._starts.add(start)


class Reduction:
    """One process's share of an all-reduce. A process that is not a reducer only sends chunks and receives the sum.

    The sum overwrites the last vector of this process. That is safe, because each chunk is used before its sum exists.
    """

    #: Set by the first call of `add_local`, which comes before any other.
    total: GatherBuffer

    def __init__(self, role: ProcessRole, encoding: VectorEncoding, send: Send) -> None:
        self._role = role
        self.encoding = encoding
        self._send = send
        self._chunk_bytes = chunk_bytes(encoding, len(role.reducers))
        #: The vectors of this process, by their subtrees.
        self.local_vectors: dict[Node, Vector] = {}
        #: The chunks that wait for their other half, each with whether it may be overwritten.
        self._waiting: dict[tuple[int, Node], tuple[Array, bool]] = {}
        self._received: set[tuple[int, Node]] = set()

    def add_local(self, node: Node, vector: Vector, starts: list[int]) -> None:
        """Add the chunks that this process has computed for a subtree. `starts` has their first bytes."""
        if node not in self.local_vectors:
            self.local_vectors[node] = vector
            self.total = GatherBuffer(vector)
        for start in starts:
            data = vector.values[start : start + self._chunk_bytes]
            if self._role.name == self._role.reducer:
                self._reduce_scatter(node, start, data, is_writable=True)
            else:
                self._send(self._role.reducer, node, start, data, vector)

    def receive(self, chunk: Chunk) -> bool:
        """Accept a chunk from another process; return False if it is a duplicate or has no place in the plan."""
        if (chunk.start, chunk.node) in self._received or not self._expects(chunk):
            return False
        self._received.add((chunk.start, chunk.node))
        if chunk.node == SUM:
            self._store_sum(chunk.start, chunk.data, chunk.whole)
        else:
            self._reduce_scatter(chunk.node, chunk.start, chunk.data, is_writable=chunk.whole is None)
        return True

    def _expects(self, chunk: Chunk) -> bool:
        role = self._role
        sender = chunk.sender
        owner = self._owner(chunk.start)
        if role.name != role.reducer:
            return sender == role.reducer and chunk.is_of_finished_sum(self.encoding.nbytes)
        if not chunk.fits_chunking(self.encoding.nbytes, self._chunk_bytes):
            return False
        if chunk.node == SUM:
            return sender == owner and chunk.whole is None
        return sender == role.senders.get(chunk.node) and (owner == role.name or sender in role.local_peers)

    def _owner(self, start: int) -> str:
        # Chunks are assigned round-robin, so that every stretch of the backward pass keeps every link busy.
        return self._role.owners[start // self._chunk_bytes % len(self._role.owners)]

    def _reduce_scatter(self, node: Node, start: int, data: Array, is_writable: bool) -> None:
        """Add a chunk up the sum tree until it must wait for its other half, goes to its owner, or is complete."""
        role = self._role
        tree = self._role.tree
        owner = self._owner(start)
        while node != tree.root:
            if owner != role.name and node in role.subtrees:
                self._send(owner, node, start, data, None)
                return
            parent = tree.parent[node]
            left, right = tree.halves[parent]
            if (waiting := self._waiting.pop((start, right if node == left else left), None)) is None:
                self._waiting[start, node] = data, is_writable
                return
            other, is_other_writable = waiting
            if parent == tree.root:
                out = self.total.vector.values[start : start + data.size]
            elif is_writable:
                out = data
            elif is_other_writable:
                out = other
            else:
                out = np.empty_like(data)
            first, second = (data, other) if node == left else (other, data)
            self.encoding.add(first, second, out, start, parent)
            node = parent
            data = out
            is_writable = True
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
            for other in self._role.local_peers:
                self._send(other, SUM, 0, self.total.vector.values, self.total.vector)
