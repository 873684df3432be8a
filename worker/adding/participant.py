"""One process of a script between its loop, the server and the other processes.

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
from paramserver.worker.adding.adder import SUM, Adder, Assembly, Piece, Role
from paramserver.worker.adding.early import Attempt, EarlyPieces
from paramserver.worker.adding.vectors import Encoding, Pool, Vector

#: Each shared vector needs two file descriptors. While more sums than this are kept, new vectors are private.
_MOST_SHARED = 32

#: How many times a process may fetch the same sum. It asks again only after a connection has broken.
_MOST_FETCHES = 8


class Assigned(NamedTuple):
    """The loop is to compute its shards of a round. This replaces any earlier assignment."""

    round: int
    role: Role
    is_main: bool

    @property
    def attempt(self) -> Attempt:
        """The numbers of the round and the plan."""
        return self.round, self.role.plan


class Closed(NamedTuple):
    """The result of the loop's round."""

    message: pb.Round
    #: None if the round has no sum, or if no process has it any more.
    total: Vector | None


class Outputs(Protocol):
    """Where a participant sends its messages. No method waits."""

    def to_loop(self, event: Assigned | Closed) -> None: ...
    def to_server(self, progress: pb.Progress) -> None: ...
    def to_peer(self, name: str, message: pb.Peer, data: Array | None = None, whole: Vector | None = None) -> None: ...


class Participant:
    """Follows the server's plans, and keeps the sums that other processes may still need.

    The loop gets a sum only after the server has heard that every process of the plan has it. Until then, a new plan
    can replace the attempt, and nothing has to be undone.
    """

    def __init__(self, name: str, outputs: Outputs) -> None:
        self._name, self._outputs, self.pool = name, outputs, Pool()
        #: The first round whose result the loop has not been given; None until it has a state.
        self.round: int | None = None
        self._is_loop_waiting = False
        self.role: Role | None = None
        self._attempt: Attempt | None = None
        self._adder: Adder | None = None
        #: What the server has heard of the attempt; None until the loop has computed all its shards.
        self._reported: pb.Progress | None = None
        self._early = EarlyPieces()
        #: The length of the longest vector that the loop has written.
        self._longest = 0
        #: Complete sums, the oldest first, and those of them whose memory may be used again.
        self._kept: dict[Attempt, Vector] = {}
        self._reusable: set[Attempt] = set()
        #: Those that only the loop needs, because others fetch sums from adders.
        self._unneeded = deque[Attempt]()
        #: How many times each process has fetched each kept sum.
        self._fetches: dict[Attempt, Counter[str]] = {}
        #: A round that this process has missed, while its sum arrives.
        self._fetching: tuple[pb.Round, Assembly] | None = None

    @property
    def kept_bytes(self) -> int:
        """The memory of the complete sums."""
        return sum(each.values.size for each in self._kept.values())

    def ask(self, round: int) -> None:
        """Note that the loop has nothing to compute in a round."""
        if round == self.round:
            self._is_loop_waiting = True
            if self._attempt is None or self._attempt[0] != round:
                self._outputs.to_server(pb.Progress(round=round))

    def post(self, attempt: Attempt, encoding: Encoding, node: Node, vector: Vector, starts: list[int]) -> None:
        """Take pieces from the loop; see `Post`."""
        self._longest = max(self._longest, encoding.nbytes)
        if attempt == self._attempt and self.role is not None:
            self._adder = self._adder or Adder(self.role, encoding, partial(self._send, attempt, encoding.nbytes))
            self._adder.take_own(node, vector, starts)
            for each in self._early.pop(attempt):
                self._take(attempt, each)

    def finish(self, attempt: Attempt, parts: Sequence[pb.Part], computing_s: float) -> None:
        """Note that the loop has computed all its shards."""
        if attempt != self._attempt:
            self.ask(attempt[0])
            return
        self._is_loop_waiting = True
        report = self._reported = pb.Progress(round=attempt[0], plan=attempt[1], parts=parts, computing_s=computing_s)
        report.vector_bytes = 0 if self._adder is None else self._adder.encoding.nbytes
        report.has_sum = self._adder is None or self._keep_sum(attempt, self._adder)
        self._outputs.to_server(report)

    def _keep_sum(self, attempt: Attempt, adder: Adder) -> bool:
        if adder.total.is_complete:
            self._kept[attempt] = adder.total.vector
            if any(each is adder.total.vector for each in adder.own.values()):
                self._reusable.add(attempt)
        return adder.total.is_complete

    def admitted(self, round: int) -> None:
        """Begin a new stream to the server, which knows no earlier attempt."""
        self._attempt = self._adder = self._fetching = None
        if self.round is None:
            self.round = round
        elif self._is_loop_waiting:
            self.ask(self.round)

    def take_round(self, message: pb.Round) -> None:
        """Act on a message of the server."""
        if message.HasField("result") and message.result.round == self.round:
            self._take_result(message)
        while self._kept and (oldest := next(iter(self._kept)))[0] < message.keep_from:
            self._forget(oldest, reuses=oldest[0] == message.keep_from - 1)
        if message.HasField("plan"):
            before, self.role = self.role, Role(message.plan, self._name)
            if before is not None and len(self.role.shards) < len(before.shards):
                self.pool.free = []
            for attempt in [each for each in self._kept if each[0] == message.number]:
                self._forget(attempt, reuses=False)
        if message.follows and self.role is not None:
            self._attempt, self._reported = (message.number, message.follows), None
            self._adder = None
            self._early.drop_before(message.number)
            self.pool.shares = len(self._kept) < _MOST_SHARED
            self._outputs.to_loop(Assigned(message.number, self.role, message.is_main))

    def _forget(self, attempt: Attempt, reuses: bool) -> None:
        if (total := self._kept.pop(attempt, None)) is not None and reuses and attempt in self._reusable:
            self.pool.free.append(total)
        self._reusable.discard(attempt)
        self._fetches.pop(attempt, None)

    def _take_result(self, message: pb.Round) -> None:
        result = message.result
        total = self._kept.get(attempt := (result.round, result.plan))
        if attempt == self._attempt and self._adder is not None and total is not None:
            self.pool.free.extend(each for each in self._adder.own.values() if each is not total)
            if self.role is not None and self.role.adder != self._name:
                self._unneeded.append(attempt)
            if len(self._unneeded) > 1:
                self._forget(self._unneeded.popleft(), reuses=True)
            self._adder = None
        if total is None and result.source:
            self._fetching = message, Assembly(Vector(np.empty(result.vector_bytes, np.uint8)))
            self._outputs.to_peer(result.source, pb.Peer(fetch=pb.Piece(round=result.round, plan=result.plan)))
            return
        self._close(message, total)

    def _close(self, message: pb.Round, total: Vector | None) -> None:
        self.round, self._fetching, self._is_loop_waiting = message.result.round + 1, None, False
        self._outputs.to_loop(Closed(message, total))

    def take_piece(self, sender: str, piece: pb.Piece, data: Array, whole: Vector | None) -> None:
        """Take a piece from another process. One that does not fit is ignored, as if it had not been sent."""
        node = piece.shard, piece.shards
        self._take((piece.round, piece.plan), Piece(sender, node, piece.vector_bytes, piece.start, data, whole))

    def _take(self, attempt: Attempt, piece: Piece) -> None:
        if (fetching := self._fetch_of(attempt, piece.sender)) is not None:
            message, total = fetching
            if piece.is_of_finished_sum(message.result.vector_bytes):
                total.put(piece.start, piece.data, piece.whole)
            if total.is_complete:
                self._close(message, total.vector)
        elif attempt != self._attempt or self._adder is None:
            if attempt[0] >= (self.round or 0):
                self._early.add(attempt, piece)
        # If the lengths differ, the processes have taken different paths, which the server notices.
        elif self._adder.take(piece) and self._reported is not None and self._keep_sum(attempt, self._adder):
            self._outputs.to_server(pb.Progress(round=attempt[0], plan=attempt[1], has_sum=True))

    def trim_early(self, spare_bytes: int) -> str:
        """Limit early pieces to what the plan can need and `spare_bytes` more; see `EarlyPieces.trim`."""
        return self._early.trim(spare_bytes + (0 if self.role is None else len(self.role.senders) * self._longest))

    def _fetch_of(self, attempt: Attempt, sender: str) -> tuple[pb.Round, Assembly] | None:
        result = None if self._fetching is None else self._fetching[0].result
        return self._fetching if result and (result.round, result.plan, result.source) == (*attempt, sender) else None

    def take_request(self, sender: str, message: pb.Peer) -> None:
        """Send a sum to a process that has missed it, or hear that another one cannot."""
        if message.HasField("gone"):
            if (fetching := self._fetch_of((message.gone.round, message.gone.plan), sender)) is not None:
                self._close(fetching[0], None)
            return
        total = self._kept.get(attempt := (message.fetch.round, message.fetch.plan))
        if total is None or self._fetches.setdefault(attempt, Counter())[sender] == _MOST_FETCHES:
            self._outputs.to_peer(sender, pb.Peer(gone=pb.Piece(round=attempt[0], plan=attempt[1])))
        else:
            self._fetches[attempt][sender] += 1
            # Nothing says when the last piece has left.
            self._reusable.discard(attempt)
            self._send(attempt, total.values.size, sender, SUM, 0, total.values, total)

    def close(self) -> None:
        """Free all vectors now. A reference cycle would keep them until garbage collection."""
        self._attempt = self._adder = self._fetching = None
        self._early, self._kept, self.pool = EarlyPieces(), {}, Pool()

    def _send(
        self, attempt: Attempt, nbytes: int, name: str, node: Node, start: int, data: Array, whole: Vector | None
    ) -> None:
        message = pb.Peer()
        piece = message.piece
        (piece.round, piece.plan), (piece.shard, piece.shards) = attempt, node
        piece.vector_bytes, piece.start, piece.stop = nbytes, start, start + data.size
        self._outputs.to_peer(name, message, data, whole)
