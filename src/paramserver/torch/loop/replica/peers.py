"""What a user's loop needs from the other processes, and the same for a loop that runs alone.

In each round, every shard contributes one vector, and every process gets their sum. Any process can compute any shard.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple, Protocol

import numpy as np

from paramserver.wire.errors import ParamserverError
from paramserver.wire.tensors.layout import Array, Layout
from paramserver.wire.tensors.sum_tree import PartialSums, sum_tree


class FellBehind(ParamserverError):
    """This process has missed a sum, so its state is useless. It has to start again."""


class Totals(NamedTuple):
    """The numbers that travel beside a vector, for one shard or for all."""

    #: The mean over `weight` things. It must be finite.
    loss: float
    weight: float
    rows: int


class Start(NamedTuple):
    """How a process begins a loop; see `Admission` in the protocol."""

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

    def load(self, data: bytes) -> None:
        """Replace the state with one that `save` has returned."""


class Peers(Protocol):
    """The processes of a run, as one of them sees them. Every method may raise `FellBehind`."""

    #: Whether this is the one process that should log and save. Another takes over if it dies.
    is_main: bool

    def enter(self) -> Start:
        """Wait until this process may take part."""

    def next_shard(self) -> tuple[int, dict[str, Array]] | None:
        """Return a shard to compute in this round and the tensors of its vector; None once the sum is known."""

    def push(self, totals: Totals) -> None:
        """Contribute the vector that `next_shard` has returned. All its values must be written and finite."""

    def take_sum(self, use: Callable[[dict[str, Array], Totals], None]) -> None:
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

    def __init__(self, layout: Layout, shards: int) -> None:
        self._layout, self._shards = layout, shards
        self._free: list[tuple[Array, dict[str, Array]]] = []
        self._begin_round()

    def _begin_round(self) -> None:
        self._totals: list[Totals] = []
        self._partial = PartialSums[tuple[Array, dict[str, Array]]](sum_tree(self._shards), range(self._shards))

    def enter(self) -> Start:
        """See `Peers`."""
        return Start()

    def next_shard(self) -> tuple[int, dict[str, Array]] | None:
        """See `Peers`."""
        if len(self._totals) == self._shards:
            return None
        if not self._free:
            flat = np.empty(self._layout.size, self._layout.dtype)
            self._free.append((flat, self._layout.views(flat)))
        return len(self._totals), self._free[-1][1]

    def push(self, totals: Totals) -> None:
        """See `Peers`."""
        node, vector, tree = (len(self._totals), 1), self._free.pop(), sum_tree(self._shards)
        self._totals.append(totals)
        while node != tree.root:
            if (halves := self._partial.pair(node, vector)) is None:
                return
            node, (vector, right) = tree.parent[node], halves
            np.add(vector[0], right[0], out=vector[0])
            self._free.append(right)
        self._free.append(vector)

    def take_sum(self, use: Callable[[dict[str, Array], Totals], None]) -> None:
        """See `Peers`."""
        # In the same order as the server's `mean_loss`.
        loss, weight = 0.0, math.fsum(each.weight for each in self._totals)
        for each in self._totals:
            loss += each.weight * each.loss
        use(self._free[-1][1], Totals(loss / (weight or 1.0), weight, sum(each.rows for each in self._totals)))
        self._begin_round()

    def checkpoint(self, state: State, is_urgent: bool = False) -> None:
        """Do nothing: a plain loop saves what it wants by itself."""

    def finish(self, state: State) -> None:
        """Do nothing."""

    def leave(self) -> None:
        """Free the buffers."""
        self._free.clear()
