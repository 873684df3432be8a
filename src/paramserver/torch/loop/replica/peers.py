"""What a user's loop needs from the other processes, and the same for a loop that runs alone.

In each round, every shard contributes an attachment and usually a vector. Every process gets all attachments, and the
sum of the vectors. Any process can compute any shard.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple, Protocol

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ParamserverError
from paramserver.wire.tensors.layout import Array
from paramserver.wire.tensors.sum_tree import Node, sum_tree
from paramserver.worker.all_reduce.vectors import LocalSum, Vector, VectorEncoding, VectorPool


class FellBehind(ParamserverError):
    """This process cannot get a sum that it has missed, so it has to start again."""


#: Gets the sum of a round, or None if it has none, and the attachments in the order of their shards.
UseSum = Callable[[Array | None, list[bytes]], None]


class LoopStart(NamedTuple):
    """How a process begins a loop; see `Admission` in the protocol."""

    shards: int
    #: The saved state to load; None if the process keeps its current state.
    state: Iterable[bytes] | None = None
    is_finished: bool = False
    is_earlier: bool = False
    takes_over: bool = False


class SavableState(Protocol):
    """Everything that a process needs to continue the loop."""

    @property
    def origin(self) -> dict[str, str]:
        """What a later start must have in common with this one, as far as it is known only inside the loop."""

    def digest(self) -> bytes:
        """Return a hash of the values."""

    def save(self) -> tuple[int, Iterator[bytes]]:
        """Copy the state, and return its length and its bytes, which another thread may read later."""

    def load(self, data: Iterable[bytes]) -> str:
        """Replace the state with one that `save` has returned, and name the first value that this changes."""


class Peers(Protocol):
    """The processes of a run, as one of them sees them. Every method may raise `FellBehind`."""

    #: Whether this is the one process that should log and save. Another takes over if it dies.
    is_main: bool

    def enter(self) -> LoopStart:
        """Wait until this process may take part."""

    def next_shard(self, encoding: VectorEncoding | None) -> tuple[int, LocalSum | None] | None:
        """Return a shard to compute in this round, with a vector if there is an encoding; None once the round is over.

        A shard may come again, if the round is repeated.
        """

    def push(self, part: pb.Part) -> None:
        """Finish the shard that `next_shard` has returned."""

    def finish_round(self, use: UseSum) -> None:
        """End the round: call `use` with the sum, which is valid only during the call."""

    def checkpoint(self, state: SavableState, is_urgent: bool = False) -> None:
        """If it is time, save the state, or replace it if it differs from the saved one. Call this between rounds."""

    def finish(self, state: SavableState) -> None:
        """End the loop: wait until the last state of the main process is saved, and continue with that state."""

    def leave(self) -> None:
        """Stop taking part. It may be called again."""


class Alone:
    """`Peers` for one process. It adds shards in the order of the sum tree, to match a larger run bit for bit."""

    is_main = True

    def __init__(self, shards: int) -> None:
        self._shards = shards
        self._pool = VectorPool()
        self._attachments: list[bytes] = []
        self._sum: LocalSum | None = None
        self._total: Vector | None = None

    def enter(self) -> LoopStart:
        """Begin at once, without a saved state."""
        return LoopStart(self._shards)

    def next_shard(self, encoding: VectorEncoding | None) -> tuple[int, LocalSum | None] | None:
        """Return the shards in order, and then None."""
        if (shard := len(self._attachments)) == self._shards:
            return None
        if not shard and encoding is not None:
            self._sum = LocalSum(sum_tree(self._shards), range(self._shards), encoding, 1, self._pool, self._keep)
        if self._sum is not None:
            self._sum.begin(shard)
        return shard, self._sum

    def _keep(self, _root: Node, total: Vector, _starts: list[int]) -> None:
        self._total = total

    def push(self, part: pb.Part) -> None:
        """Add the current shard to the sum."""
        self._attachments.append(part.attachment)
        if self._sum is not None:
            self._sum.end()

    def finish_round(self, use: UseSum) -> None:
        """Call `use` with the sum, and return its memory to the pool."""
        use(None if self._total is None else self._total.values, self._attachments)
        if self._total is not None:
            self._pool.free.append(self._total)
        self._sum = None
        self._total = None
        self._attachments = []

    def checkpoint(self, state: SavableState, is_urgent: bool = False) -> None:
        """Do nothing: a plain loop saves what it wants by itself."""

    def finish(self, state: SavableState) -> None:
        """Do nothing."""

    def leave(self) -> None:
        """Free the buffers."""
        self._pool.free.clear()
