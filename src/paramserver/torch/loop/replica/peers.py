"""What a user's loop needs from the other processes, and the same for a loop that runs alone.

In each round, every shard contributes an attachment and usually a vector. Every process gets all attachments, and the
sum of the vectors. Any process can compute any shard.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

import numpy as np

from paramserver.wire.errors import ParamserverError
from paramserver.wire.tensors.layout import Array
from paramserver.wire.tensors.sum_tree import PartialSums, sum_tree


class FellBehind(ParamserverError):
    """This process has missed a sum, so its state is useless. It has to start again."""


class Contribution(NamedTuple):
    """What a shard gives a round; see `Attachment` in the protocol."""

    attachment: bytes
    #: For the status: a finite mean over `weight` things.
    loss: float
    weight: float = 1.0
    rows: int = 0
    #: The vector of `next_shard` is written, and all its values are finite.
    has_vector: bool = False
    #: Without a vector: its length from the next round on; 0 if that stays.
    resize_to: int = 0


#: Gets the sum of a round, or None if a shard had no vector, and the attachments in the order of their shards.
UseSum = Callable[[Array | None, list[bytes]], None]


class Start(NamedTuple):
    """How a process begins a loop; see `Admission` in the protocol."""

    shards: int
    #: None if the process keeps its own.
    state: bytes | None = None
    is_finished: bool = False
    is_earlier: bool = False
    takes_over: bool = False


class State(Protocol):
    """Everything that a process needs to continue the loop."""

    @property
    def origin(self) -> dict[str, str]:
        """What a later start must have in common with this one, as far as it is known only inside the loop."""

    def digest(self) -> bytes:
        """Return a hash of the values."""

    def save(self) -> bytes:
        """Return the state."""

    def load(self, data: bytes) -> str:
        """Replace the state with one that `save` has returned, and name the first value that this changes."""


class Peers(Protocol):
    """The processes of a run, as one of them sees them. Every method may raise `FellBehind`."""

    #: Whether this is the one process that should log and save. Another takes over if it dies.
    is_main: bool

    def enter(self) -> Start:
        """Wait until this process may take part."""

    def next_shard(self) -> tuple[int, Array] | None:
        """Return a shard to compute in this round, and its vector; None once the sum is known."""

    def push(self, contribution: Contribution) -> None:
        """Finish the shard that `next_shard` has returned."""

    def take_sum(self, use: UseSum) -> None:
        """End the round: call `use` with the sum, which is valid only during the call."""

    def checkpoint(self, state: State, is_urgent: bool = False) -> None:
        """If it is time, save the state, or replace it if it differs from the saved one. Call this between rounds."""

    def finish(self, state: State) -> None:
        """End the loop: wait until the last state of the main process is saved, and continue with that state."""

    def leave(self) -> None:
        """Stop taking part. It may be called again."""


class Alone:
    """`Peers` without others. It adds shards in the order of the sum tree, so the bits are those of a larger run."""

    is_main = True

    def __init__(self, size: int, dtype: str, shards: int) -> None:
        self._size, self._dtype, self._shards = size, dtype, shards
        self._free: list[Array] = []
        self._begin_round()

    def _begin_round(self) -> None:
        self._given: list[Contribution] = []
        self._partial = PartialSums[Array](sum_tree(self._shards), range(self._shards))

    def enter(self) -> Start:
        """See `Peers`."""
        return Start(self._shards)

    def next_shard(self) -> tuple[int, Array] | None:
        """See `Peers`."""
        if len(self._given) == self._shards:
            return None
        self._free = self._free or [np.empty(self._size, self._dtype)]
        return len(self._given), self._free[-1]

    def push(self, contribution: Contribution) -> None:
        """See `Peers`."""
        self._given.append(contribution)
        if not contribution.has_vector:
            return
        node, vector, tree = (len(self._given) - 1, 1), self._free.pop(), sum_tree(self._shards)
        while node != tree.root:
            if (halves := self._partial.pair(node, vector)) is None:
                return
            node, (vector, right) = tree.parent[node], halves
            np.add(vector, right, out=vector)
            self._free.append(right)
        self._free.append(vector)

    def take_sum(self, use: UseSum) -> None:
        """See `Peers`."""
        use(self._free[-1] if self._given[0].has_vector else None, [each.attachment for each in self._given])
        if size := self._given[0].resize_to:
            self._size, self._free = size, []
        self._begin_round()

    def checkpoint(self, state: State, is_urgent: bool = False) -> None:
        """Do nothing: a plain loop saves what it wants by itself."""

    def finish(self, state: State) -> None:
        """Do nothing."""

    def leave(self) -> None:
        """Free the buffers."""
        self._free.clear()
