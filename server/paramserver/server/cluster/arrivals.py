"""Which gradients have arrived on which servers. A gradient counts only when all servers have it.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

from collections import Counter
from typing import Generic, NamedTuple, TypeVar

from paramserver.server.engine.events import GradientHeader

T = TypeVar("T")


class GradientId(NamedTuple):
    """Identifies one computation of a step. Gradients with the same id have the same values."""

    shard: int
    term: int
    step: int
    version: int

    @classmethod
    def of(cls, c: GradientHeader) -> GradientId:
        """Return the id of a gradient."""
        return cls(c.shard, c.term, c.step, c.version)


class Arrivals(Generic[T]):
    """Tracks the arrival of gradients on `partitions` servers, of which this one is number 0."""

    def __init__(self, partitions: int) -> None:
        self._all = frozenset(range(partitions))
        #: The servers that have each gradient, by shard.
        self._where: dict[int, dict[GradientId, set[int]]] = {}
        #: Worker and values of the gradients that are here and not yet everywhere. Disjoint from `_complete`.
        self._here: dict[GradientId, tuple[str, T]] = {}
        #: Number of gradients in `_here`, by worker. Workers with none have no entry.
        self._missing: Counter[str] = Counter()
        #: Workers whose last gradient was removed from `_here`, see `take_released`.
        self._released: set[str] = set()
        #: Gradients that have arrived everywhere and await the engine's decision. Late duplicates are ignored.
        self._complete: set[GradientId] = set()

    def arrived(self, header: GradientHeader, values: T) -> T | None:
        """Note that a gradient has arrived here; return its values if all servers have it now."""
        name = GradientId.of(header)
        if name not in self._complete:
            if name not in self._here:
                self._missing[header.worker] += 1
            self._here[name] = header.worker, values
        return self._note(name, 0)

    def reported(self, name: GradientId, partition: int) -> T | None:
        """Note that a gradient has arrived on a follower; return its values if all servers have it now."""
        return self._note(name, partition)

    def is_here(self, name: GradientId) -> bool:
        """Return whether a gradient has arrived here and not yet everywhere."""
        return name in self._here

    def is_complete(self, name: GradientId) -> bool:
        """Return whether a gradient has arrived everywhere and awaits the engine's decision."""
        return name in self._complete

    def decided(self, header: GradientHeader) -> None:
        """Note that the engine has decided on a gradient. If it was refused, the same id may arrive again."""
        self._complete.discard(GradientId.of(header))

    def is_waited_for(self, worker: str) -> bool:
        """Return whether a gradient of the worker has arrived here and not yet everywhere."""
        return worker in self._missing

    def take_released(self) -> set[str]:
        """Return the workers for which `is_waited_for` has become false since the last call."""
        released, self._released = self._released, set()
        return {worker for worker in released if worker not in self._missing}

    def forget(self, shard: int, term: int, step: int | None = None) -> None:
        """Forget a shard's gradients with lease terms up to `term`; if `step` is given, only those of that step."""
        for name in [n for n in self._where.get(shard, ()) if n.term <= term and step in (None, n.step)]:
            self._drop(name)

    def _note(self, name: GradientId, partition: int) -> T | None:
        if name in self._complete:
            return None
        where = self._where.setdefault(name.shard, {}).setdefault(name, set())
        where.add(partition)
        if where != self._all:
            return None
        _, found = self._here[name]
        self._complete.add(name)
        # The shard's earlier steps are not needed any more.
        for older in [n for n in self._where[name.shard] if n.step <= name.step]:
            self._drop(older)
        return found

    def _drop(self, name: GradientId) -> None:
        del self._where[name.shard][name]
        if name in self._here:
            worker, _ = self._here.pop(name)
            self._missing[worker] -= 1
            if not self._missing[worker]:
                del self._missing[worker]
                self._released.add(worker)
