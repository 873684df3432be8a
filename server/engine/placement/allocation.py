"""How many shards each worker should have, and which: the arithmetic behind `balance`.

Pure functions. This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from paramserver.wire.tensors.sum_tree import SumTree

#: The shards of each worker, by name.
Allocation = Mapping[str, Collection[int]]


class Speed(NamedTuple):
    """What a round costs on one worker."""

    #: Seconds to send θ or one sum between the worker and the servers.
    transfer_s: float
    #: Seconds that one of its processes needs for one shard.
    compute_s: float
    processes: int = 1

    def round_s(self, shards: int, sums: int = 1) -> float:
        """Return the seconds for pulling θ, computing this many shards and pushing `sums` sums."""
        if not shards:
            return 0.0
        return self.transfer_s * (1 + sums) + self.compute_s * math.ceil(shards / self.processes)

    def without_sums(self) -> Speed:
        """Return the speed in `async` and `ssp`, where a worker pulls θ for every turn, and pushes every gradient."""
        return Speed(0.0, self.compute_s + self.transfer_s * (1 + self.processes), self.processes)


def round_s(tree: SumTree, speeds: Mapping[str, Speed], allocation: Allocation) -> float:
    """Return the seconds that the slowest worker needs for its shards."""
    return max(speeds[name].round_s(len(shards), len(tree.cover(shards))) for name, shards in allocation.items())


def fastest_allocation(tree: SumTree, speeds: Mapping[str, Speed], shards: Sequence[int]) -> dict[str, Sequence[int]]:
    """Allocate shards, given in order, so that a round is short. A worker may get none.

    Small groups of shards share the computing more evenly, and large ones need fewer sums, so every size is tried.
    """
    candidates = []
    for size in tree.group_sizes:
        if len(shards) % size == 0:
            counts = _fastest_counts(speeds, len(shards) // size, size)
            candidates.append(_in_ranges(shards, sorted(counts.items(), key=lambda item: -item[1])))
    return min(candidates, key=lambda allocation: round_s(tree, speeds, allocation))


def _fastest_counts(speeds: Mapping[str, Speed], groups: int, size: int) -> dict[str, int]:
    """Give each group of `size` shards to the worker that would finish it first.

    In a tie, the worker with more shards wins.
    """
    counts = dict.fromkeys(speeds, 0)
    offers = sorted((speed.round_s(size), 0, name) for name, speed in speeds.items())
    for _ in range(groups):
        name = offers[0][2]
        counts[name] += size
        heapq.heapreplace(offers, (speeds[name].round_s(counts[name] + size), -counts[name], name))
    return counts


def with_fewer_sums(tree: SumTree, allocation: Allocation) -> Allocation:
    """Return an allocation with as many shards for each worker but fewer subtrees, or else `allocation` itself."""
    shards = sorted(shard for held in allocation.values() for shard in held)
    # In this order, most workers keep most of their shards.
    names = sorted(allocation, key=lambda name: sum(allocation[name]) / len(allocation[name]))
    by_place = [(name, len(allocation[name])) for name in names]
    by_count = sorted(by_place, key=lambda item: -item[1])
    candidates: list[Allocation] = [allocation, _in_ranges(shards, by_place), _in_ranges(shards, by_count)]
    return min(candidates, key=lambda candidate: sum(len(tree.cover(held)) for held in candidate.values()))


def _in_ranges(shards: Sequence[int], counts: Iterable[tuple[str, int]]) -> dict[str, Sequence[int]]:
    remaining = iter(shards)
    return {name: list(islice(remaining, count)) for name, count in counts}
