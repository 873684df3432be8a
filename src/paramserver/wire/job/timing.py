"""How workers spend their time, as the server records it and clients show it."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple


@dataclass(slots=True)
class Seconds:
    """A worker's time in seconds, by activity."""

    computing: float = 0.0
    sending: float = 0.0
    receiving: float = 0.0
    waiting: float = 0.0

    @property
    def transfer(self) -> float:
        """Sending and receiving together."""
        return self.sending + self.receiving

    @property
    def total(self) -> float:
        """All seconds."""
        return self.computing + self.transfer + self.waiting

    def add(self, turn: Seconds, keep: float = 1.0) -> None:
        """Decay the totals by the factor `keep`, then add the times in `turn`."""
        self.computing = keep * self.computing + turn.computing
        self.sending = keep * self.sending + turn.sending
        self.receiving = keep * self.receiving + turn.receiving
        self.waiting = keep * self.waiting + turn.waiting


class Span(NamedTuple):
    """A worker was busy with a step of a shard, from `start` to `end`, in seconds of the server's clock.

    This includes the transfer of θ and of the gradient.
    """

    worker: str
    shard: int
    step: int
    start: float
    end: float
    #: The gradient did not count: it was refused, for example because it came too late, or the worker has died.
    lost: bool = False


class Death(NamedTuple):
    """A worker was dead from `start` to `end`, in seconds. `end` is infinite if the worker has not returned.

    A worker counts as dead once its connection has broken, or it has been silent for too long.
    """

    worker: str
    start: float
    end: float = math.inf
