"""Connects the loop of one process to the server's plans and to the all-reduce with the other processes.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple, Protocol

import numpy as np

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.tensors.layout import Array
from paramserver.wire.tensors.sum_tree import Node
from paramserver.worker.all_reduce.early_chunks import Attempt, EarlyChunks
from paramserver.worker.all_reduce.reduction import SUM, Chunk, GatherBuffer, ProcessRole, Reduction
from paramserver.worker.all_reduce.vectors import Vector, VectorEncoding, VectorPool

#: Once this many sums are kept, new vectors use private memory, because each shared vector needs two file descriptors.
_MAX_SHARED_SUMS = 32

#: How many times a process may fetch the same sum. It asks again only after a connection has broken.
_MAX_FETCHES = 8


class RoundAssigned(NamedTuple):
    """Tells the loop to compute its shards of a round. This replaces any earlier assignment."""

    round: int
    role: ProcessRole
    is_main: bool

    @property
    def attempt(self) -> Attempt:
        """The numbers of the round and the plan."""
        return self.round, self.role.plan


class RoundClosed(NamedTuple):
    """The result of the loop's round."""

    message: pb.Round
    #: None if the round has no sum, or if no process has it any more.
    total: Vector | None


class ParticipantOutputs(Protocol):
    """Where a participant sends its messages. No method waits."""

    def to_loop(self, event: RoundAssigned | RoundClosed) -> None: ...
    def to_server(self, progress: pb.Progress) -> None: ...
    def to_peer(self, name: str, message: pb.Peer, data: Array | None = None, whole: Vector | None = None) -> None: ...


class Participant:
    """Follows the server's plans, and keeps the sums that other processes may still need.

    The loop gets a sum only after the server has heard that every process of the plan has it. Until then, a new plan
    can replace the attempt, and nothing has to be undone.
    """

    def __init__(self, name: str, outputs: ParticipantOutputs) -> None:
        self._name = name
        self._outputs = outputs
        self.pool = VectorPool()
        #: The first round whose result the loop has not been given; None until it has a state.
        self.round: int | None = None
        self._is_loop_waiting = False
        self.role: ProcessRole | None = None
        self._attempt: Attempt | None = None
        self._reduction: Reduction | None = None
        #: The report on this attempt that was sent to the server; None until the loop has computed all its shards.
        self._reported: pb.Progress | None = None
        self._early = EarlyChunks()
        #: The length of the longest vector that the loop has written.
        self._max_vector_bytes = 0
        #: The complete sums that are kept, the oldest first.
        self._sums: dict[Attempt, Vector] = {}
        #: The attempts whose sums are in memory that may be reused.
        self._reusable: set[Attempt] = set()
        #: The attempts whose sums only the loop needs, because other processes fetch sums from reducers.
        self._local_only = deque[Attempt]()
        #: How many times each process has fetched each kept sum.
        self._fetches: dict[Attempt, Counter[str]] = {}
        #: A round that this process has missed, while its sum arrives.
        self._fetching: tuple[pb.Round, GatherBuffer] | None = None

    @property
    def kept_bytes(self) -> int:
        """The memory of the complete sums."""
        return sum(each.values.size for each in self._sums.values())

    def ask(self, round: int) -> None:
        """Ask the server for a plan or a result, because the loop has nothing to compute in this round."""
        if round == self.round:
            self._is_loop_waiting = True
            if self._attempt is None or self._attempt[0] != round:
                self._outputs.to_server(pb.Progress(round=round))

    def post(self, attempt: Attempt, encoding: VectorEncoding, node: Node, vector: Vector, starts: list[int]) -> None:
        """Pass chunks that the loop has written to the all-reduce, unless their attempt was replaced."""
        self._max_vector_bytes = max(self._max_vector_bytes, encoding.nbytes)
        if attempt == self._attempt and self.role is not None:
            self._reduction = self._reduction or Reduction(
                self.role, encoding, partial(self._send, attempt, encoding.nbytes)
            )
            self._reduction.add_local(node, vector, starts)
            for chunk in self._early.pop(attempt):
                self._accept_chunk(attempt, chunk)

    def finish(self, attempt: Attempt, parts: Sequence[pb.Part], computing_s: float) -> None:
        """Tell the server that the loop has computed all its shards."""
        if attempt != self._attempt:
            self.ask(attempt[0])
            return
        self._is_loop_waiting = True
        report = self._reported = pb.Progress(round=attempt[0], plan=attempt[1], parts=parts, computing_s=computing_s)
        report.vector_bytes = 0 if self._reduction is None else self._reduction.encoding.nbytes
        report.has_sum = self._reduction is None or self._keep_sum(attempt, self._reduction)
        self._outputs.to_server(report)

    def _keep_sum(self, attempt: Attempt, reduction: Reduction) -> bool:
        if reduction.total.is_complete:
            self._sums[attempt] = reduction.total.vector
            if any(each is reduction.total.vector for each in reduction.local_vectors.values()):
                self._reusable.add(attempt)
        return reduction.total.is_complete

    def on_admission(self, round: int) -> None:
        """Begin a new stream to the server, which knows no earlier attempt."""
        self._attempt = self._reduction = self._fetching = None
        if self.round is None:
            self.round = round
        elif self._is_loop_waiting:
            self.ask(self.round)

    def on_round(self, message: pb.Round) -> None:
        """Handle the result of a round, a new plan or a new assignment from the server."""
        if message.HasField("result") and message.result.round == self.round:
            self._on_result(message)
        while self._sums:
            oldest = next(iter(self._sums))
            if oldest[0] >= message.keep_from:
                break
            self._forget(oldest, reuses=oldest[0] == message.keep_from - 1)
        if message.HasField("plan"):
            before, self.role = self.role, ProcessRole(message.plan, self._name)
            if before is not None and len(self.role.shards) < len(before.shards):
                self.pool.free = []
            for attempt in [each for each in self._sums if each[0] == message.number]:
                self._forget(attempt, reuses=False)
        if message.follows and self.role is not None:
            self._attempt = (message.number, message.follows)
            self._reported = None
            self._reduction = None
            self._early.drop_before(message.number)
            self.pool.uses_shared_memory = len(self._sums) < _MAX_SHARED_SUMS
            self._outputs.to_loop(RoundAssigned(message.number, self.role, message.is_main))

    def _forget(self, attempt: Attempt, reuses: bool) -> None:
        if (total := self._sums.pop(attempt, None)) is not None and reuses and attempt in self._reusable:
            self.pool.free.append(total)
        self._reusable.discard(attempt)
        self._fetches.pop(attempt, None)

    def _on_result(self, message: pb.Round) -> None:
        result = message.result
        attempt = (result.round, result.plan)
        total = self._sums.get(attempt)
        if attempt == self._attempt and self._reduction is not None and total is not None:
            self.pool.free.extend(each for each in self._reduction.local_vectors.values() if each is not total)
            if self.role is not None and self.role.reducer != self._name:
                self._local_only.append(attempt)
            if len(self._local_only) > 1:
                self._forget(self._local_only.popleft(), reuses=True)
            self._reduction = None
        if total is None and result.source:
            self._fetching = message, GatherBuffer(Vector(np.empty(result.vector_bytes, np.uint8)))
            self._outputs.to_peer(result.source, pb.Peer(fetch=pb.Piece(round=result.round, plan=result.plan)))
            return
        self._close(message, total)

    def _close(self, message: pb.Round, total: Vector | None) -> None:
        self.round = message.result.round + 1
        self._fetching = None
        self._is_loop_waiting = False
        self._outputs.to_loop(RoundClosed(message, total))

    def on_chunk(self, sender: str, chunk: pb.Piece, data: Array, whole: Vector | None) -> None:
        """Accept a chunk from another process. A chunk that does not fit the plan is ignored."""
        node = chunk.shard, chunk.shards
        self._accept_chunk((chunk.round, chunk.plan), Chunk(sender, node, chunk.vector_bytes, chunk.start, data, whole))

    def _accept_chunk(self, attempt: Attempt, chunk: Chunk) -> None:
        if (fetching := self._matching_fetch(attempt, chunk.sender)) is not None:
            message, total = fetching
            if chunk.is_of_finished_sum(message.result.vector_bytes):
                total.put(chunk.start, chunk.data, chunk.whole)
            if total.is_complete:
                self._close(message, total.vector)
        elif attempt != self._attempt or self._reduction is None:
            if attempt[0] >= (self.round or 0):
                self._early.add(attempt, chunk)
        # If the lengths differ, the processes have taken different paths, which the server notices.
        elif self._reduction.receive(chunk) and self._reported is not None and self._keep_sum(attempt, self._reduction):
            self._outputs.to_server(pb.Progress(round=attempt[0], plan=attempt[1], has_sum=True))

    def trim_early(self, spare_bytes: int) -> str:
        """Limit early chunks to what the plan can need and `spare_bytes` more; see `EarlyChunks.trim`."""
        return self._early.trim(
            spare_bytes + (0 if self.role is None else len(self.role.senders) * self._max_vector_bytes)
        )

    def _matching_fetch(self, attempt: Attempt, sender: str) -> tuple[pb.Round, GatherBuffer] | None:
        """Return the running fetch if it waits for this attempt's sum from this sender."""
        if self._fetching is None:
            return None
        result = self._fetching[0].result
        if (result.round, result.plan) != attempt or result.source != sender:
            return None
        return self._fetching

    def on_fetch(self, sender: str, message: pb.Peer) -> None:
        """Send a sum to a process that has missed it, or handle the answer that a requested sum is gone."""
        if message.HasField("gone"):
            if (fetching := self._matching_fetch((message.gone.round, message.gone.plan), sender)) is not None:
                self._close(fetching[0], None)
            return
        attempt = (message.fetch.round, message.fetch.plan)
        total = self._sums.get(attempt)
        if total is None or self._fetches.setdefault(attempt, Counter())[sender] == _MAX_FETCHES:
            self._outputs.to_peer(sender, pb.Peer(gone=pb.Piece(round=attempt[0], plan=attempt[1])))
        else:
            self._fetches[attempt][sender] += 1
            # Never reuse this memory, because there is no way to tell when its last chunk has been sent.
            self._reusable.discard(attempt)
            self._send(attempt, total.values.size, sender, SUM, 0, total.values, total)

    def close(self) -> None:
        """Free all vectors now. A reference cycle would keep them until garbage collection."""
        self._attempt = self._reduction = self._fetching = None
        self._early = EarlyChunks()
        self._sums = {}
        self.pool = VectorPool()

    def _send(
        self, attempt: Attempt, nbytes: int, name: str, node: Node, start: int, data: Array, whole: Vector | None
    ) -> None:
        message = pb.Peer()
        chunk = message.piece
        chunk.round, chunk.plan = attempt
        chunk.shard, chunk.shards = node
        chunk.vector_bytes = nbytes
        chunk.start = start
        chunk.stop = start + data.size
        self._outputs.to_peer(name, message, data, whole)
