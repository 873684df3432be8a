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
    #: The number of other shards summed into this gradient.
    extra_shards: int = 0

    @classmethod
    def of(cls, header: GradientHeader) -> GradientId:
        """Return the id of a gradient."""
        return cls(header.shard, header.term, header.step, header.version, len(header.summed_with))


class Arrivals(Generic[T]):
    """Tracks the arrival of gradients on `partitions` servers, of which this one is number 0."""

    def __init__(self, partitions: int) -> None:
        self._followers = partitions - 1
        #: The followers that have each gradient, by shard.
        self._holders: dict[int, dict[GradientId, set[int]]] = {}
        #: Worker and values of the gradients that are here and not yet everywhere. Disjoint from `_complete`.
        self._here: dict[GradientId, tuple[str, T]] = {}
        #: Number of gradients in `_here`, by worker. Workers with none have no entry.
        self._missing: Counter[str] = Counter()
        #: Workers whose last gradient was removed from `_here`, see `pop_released`.
        self._released: set[str] = set()
        #: Gradients that have arrived everywhere and await the engine's decision. Late duplicates are ignored.
        self._complete: set[tuple[int, ...]] = set()

    def arrived(self, header: GradientHeader, values: T) -> T | None:
        """Note that a gradient has arrived here; return its values if all servers have it now."""
        gradient_id = GradientId.of(header)
        if gradient_id in self._complete:
            return None
        holders = self._holders.setdefault(header.shard, {}).setdefault(gradient_id, set())
        if len(holders) == self._followers:
            self._complete.add(gradient_id)
            self._drop_until(header.shard, header.step)
            return values
        if gradient_id not in self._here:
            self._missing[header.worker] += 1
            self._here[gradient_id] = header.worker, values
        return None

    def reported(self, gradient_id: GradientId, partition: int) -> T | None:
        """Note that a gradient has arrived on a follower; return its values if all servers have it now."""
        if gradient_id in self._complete:
            return None
        holders = self._holders.setdefault(gradient_id.shard, {}).setdefault(gradient_id, set())
        holders.add(partition)
        if gradient_id not in self._here or len(holders) < self._followers:
            return None
        _, values = self._here[gradient_id]
        self._complete.add(gradient_id)
        self._drop_until(gradient_id.shard, gradient_id.step)
        return values

    def is_here(self, gradient_id: GradientId) -> bool:
        """Return whether a gradient has arrived here and not yet everywhere."""
        return gradient_id in self._here

    def decided(self, header: GradientHeader) -> None:
        """Note that the engine has decided on a gradient. If it was refused, the same id may arrive again."""
        self._complete.discard(GradientId.of(header))

    def is_waited_for(self, worker: str) -> bool:
        """Return whether a gradient of the worker has arrived here and not yet everywhere."""
        return worker in self._missing

    def pop_released(self) -> set[str]:
        """Return the workers for which `is_waited_for` has become false since the last call."""
        released = self._released
        self._released = set()
        return {worker for worker in released if worker not in self._missing}

    def forget(self, shard: int, term: int, step: int | None = None) -> None:
        """Forget a shard's gradients with lease terms up to `term`; if `step` is given, only those of that step."""
        for gradient_id in [
            known for known in self._holders.get(shard, ()) if known.term <= term and step in (None, known.step)
        ]:
            self._drop(gradient_id)

    def _drop_until(self, shard: int, step: int) -> None:
        """Forget a shard's gradients up to a step that is complete."""
        for gradient_id in [known for known in self._holders[shard] if known.step <= step]:
            self._drop(gradient_id)

    def _drop(self, gradient_id: GradientId) -> None:
        del self._holders[gradient_id.shard][gradient_id]
        if gradient_id in self._here:
            worker, _ = self._here.pop(gradient_id)
            self._missing[worker] -= 1
            if not self._missing[worker]:
                del self._missing[worker]
                self._released.add(worker)
