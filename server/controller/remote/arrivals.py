"""Which gradients have arrived on which servers. A gradient counts only when all servers have it.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

from collections import Counter
from typing import Generic, NamedTuple, TypeVar, cast

from paramserver.server.engine.events import GradientHeader

T = TypeVar("T")


class GradientId(NamedTuple):
    """Identifies one computation of a step. Gradients with the same id have the same values."""

    shard: int
    term: int
    step: int
    version: int
    #: The number of further shards in its sum.
    rest: int = 0

    @classmethod
    def of(cls, c: GradientHeader) -> GradientId:
        """Return the id of a gradient."""
        return cls(c.shard, c.term, c.step, c.version, len(c.rest))


class Arrivals(Generic[T]):
    """Tracks the arrival of gradients on `partitions` servers, of which this one is number 0."""

    def __init__(self, partitions: int) -> None:
        self._followers = partitions - 1
        #: The followers that have each gradient, by shard.
        self._where: dict[int, dict[GradientId, set[int]]] = {}
        #: Worker and values of the gradients that are here and not yet everywhere. Disjoint from `_complete`.
        self._here: dict[GradientId, tuple[str, T]] = {}
        #: Number of gradients in `_here`, by worker. Workers with none have no entry.
        self._missing: Counter[str] = Counter()
        #: Workers whose last gradient was removed from `_here`, see `take_released`.
        self._released: set[str] = set()
        #: Gradients that have arrived everywhere and await the engine's decision. Late duplicates are ignored.
        self._complete: set[tuple[int, ...]] = set()

    def arrived(self, header: GradientHeader, values: T) -> T | None:
        """Note that a gradient has arrived here; return its values if all servers have it now."""
        # A plain tuple equals the `GradientId`, and is faster to make.
        if (key := (*header[1:5], len(header.rest))) in self._complete:
            return None
        of_shard = self._where.get(header.shard)
        if (len(of_shard.get(cast("GradientId", key), ())) if of_shard else 0) == self._followers:
            self._complete.add(key)
            if of_shard:
                self._drop_until(header.shard, header.step)
            return values
        name = GradientId.of(header)
        self._where.setdefault(name.shard, {}).setdefault(name, set())
        if name not in self._here:
            self._missing[header.worker] += 1
            self._here[name] = header.worker, values
        return None

    def reported(self, name: GradientId, partition: int) -> T | None:
        """Note that a gradient has arrived on a follower; return its values if all servers have it now."""
        if name in self._complete:
            return None
        where = self._where.setdefault(name.shard, {}).setdefault(name, set())
        where.add(partition)
        if name not in self._here or len(where) < self._followers:
            return None
        _, values = self._here[name]
        self._complete.add(name)
        self._drop_until(name.shard, name.step)
        return values

    def is_here(self, name: GradientId) -> bool:
        """Return whether a gradient has arrived here and not yet everywhere."""
        return name in self._here

    def decided(self, header: GradientHeader) -> None:
        """Note that the engine has decided on a gradient. If it was refused, the same id may arrive again."""
        self._complete.discard((*header[1:5], len(header.rest)))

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

    def _drop_until(self, shard: int, step: int) -> None:
        """Forget a shard's gradients up to a step that is complete."""
        for name in [n for n in self._where[shard] if n.step <= step]:
            self._drop(name)

    def _drop(self, name: GradientId) -> None:
        del self._where[name.shard][name]
        if name in self._here:
            worker, _ = self._here.pop(name)
            self._missing[worker] -= 1
            if not self._missing[worker]:
                del self._missing[worker]
                self._released.add(worker)
