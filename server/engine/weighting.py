"""`train.weighted`: in `async`, each shard has the influence that it has in `sync`, whatever its speed.

A gradient's weight is its shard's share of the examples, times the number of updates since the shard's previous push.
A shard that pushes half as often thus counts twice as much each time, and the mean weight is 1.

No weight makes up for data that is missing. So the other shards wait once a shard's next gradient would get a weight of
`train.staleness` + 1.

Source: after Fraboni et al., "A General Theory for Federated Optimization with Asynchronous and Heterogeneous Clients
Updates", 2023, but time is counted in updates.

Warning: a slow shard makes large updates, so the highest stable learning rate is up to `staleness` + 1 times lower.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from paramserver.server.engine.leases import ShardState
from paramserver.wire.job.schema import TrainSection


class Weighting:
    """The weights and the waits of one job. Without `train.weighted`, every weight is 1 and no shard waits.

    Args:
        clocks: the engine's list of the next step that it expects from each shard.
        shards: the engine's shards.
    """

    def __init__(self, train: TrainSection, clocks: Sequence[int], shards: Sequence[ShardState]) -> None:
        self.is_on = train.weighted
        self._limit = train.staleness + 1
        self._is_sum = train.reduce == "sum"
        self._clocks = clocks
        self._shards = shards
        #: For each shard, the version at which its weight reaches the limit.
        self._due_versions: list[float] = []
        self._first_due = math.inf
        self.update()

    def weight(self, shard: int, version: int) -> float:
        """Return the weight of the shard's gradient that makes `version`. Call this before `last_version` is set."""
        if not self.is_on:
            return 1.0
        examples = self._examples(counts_empty=False)
        share = examples[shard] / (math.fsum(examples) or 1.0)
        gap = version - self._shards[shard].last_version
        # The waits keep a weight below this bound, unless the shard's batch is much larger than its previous one.
        return min(share * gap, self._limit + share * len(self._shards))

    def update(self) -> None:
        """Find out which shards have to wait. Call this after every push."""
        if self.is_on:
            examples = self._examples(counts_empty=True)
            total = math.fsum(examples)
            self._due_versions = [
                shard.last_version + self._limit * total / count
                for shard, count in zip(self._shards, examples, strict=True)
            ]
            self._first_due = min(self._due_versions)

    def may_start(self, shard: int) -> bool:
        """Return whether a shard may start its next step. The shard that has been silent longest always may."""
        return self._shards[shard].last_version < self._first_due

    def awaited_shards(self) -> list[int]:
        """Return the shards for which others wait."""
        newest = max(shard.last_version for shard in self._shards)
        return [shard for shard, due in enumerate(self._due_versions) if due <= newest]

    def why_it_waits(self, shard: int, version: int) -> str:
        """Explain in numbers why a shard may not start at `version`; empty if it may."""
        if self.may_start(shard):
            return ""
        silent = self._due_versions.index(self._first_due)
        gap = version - self._shards[silent].last_version
        return f"shard {shard} waits: shard {silent} has missed {gap} updates, so its weight has reached {self._limit}"

    def _examples(self, counts_empty: bool) -> list[float]:
        """Return the examples in each shard's last push. A shard that has not pushed yet counts as an average one.

        With `counts_empty`, so does a shard whose last push had no examples, since its next one may have some.
        """
        known = [shard.examples for shard in self._shards if shard.examples]
        # A sum is already proportional to its examples.
        mean = math.fsum(known) / len(known) if known and not self._is_sum else 1.0
        counts = []
        for shard, clock in zip(self._shards, self._clocks, strict=True):
            if shard.examples:
                counts.append(mean if self._is_sum else shard.examples)
            else:
                counts.append(mean if counts_empty or not clock else 0.0)
        return counts
