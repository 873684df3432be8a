"""The barrier of `sync` mode: no shard starts step n + 1 before the round of step n has closed.

No thread blocks here. A worker waits because the engine leaves its pull unanswered until `Barrier.may_start` is true.
`async` and `ssp` apply each gradient at once, so their barrier stays empty.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

from paramserver.server.engine.events import GradientHeader
from paramserver.server.engine.leases import ShardState


class Barrier:
    """The open round: the gradients that are accepted, but not yet applied to θ.

    Args:
        clocks: the engine's list of the next step that it expects from each shard. It is changed in place.
        shards: the engine's shards.
    """

    def __init__(self, clocks: list[int], shards: Sequence[ShardState]) -> None:
        self._clocks = clocks
        self._shards = shards
        #: The gradient of each shard that has arrived. The clock of such a shard is already at the next step.
        self.arrived: dict[int, GradientHeader] = {}
        #: The pushes that brought these gradients. A push is one gradient, or a worker's sum of several.
        self.pushes: list[GradientHeader] = []

    @staticmethod
    def may_start(shard: int, clocks: Sequence[int], slowest: int) -> bool:
        """Return whether a shard may start its next step. The barrier blocks each shard that is ahead of another."""
        return clocks[shard] <= slowest

    def arrive(self, header: GradientHeader) -> None:
        """Add an accepted push to the open round."""
        self.pushes.append(header)
        for shard_header in header.shard_headers:
            self.arrived[shard_header.shard] = shard_header

    def is_complete(self, step: int, quorum: int | None, shards_per_site: int) -> bool:
        """Return whether the round of `step` can close: no shard is missing, or a quorum has arrived.

        Args:
            quorum: the number of gradients that suffice with backup workers; None if the job has none.
            shards_per_site: 1 if the job has no sites.
        """
        if quorum is None or len(self.arrived) < quorum:
            return step not in self._clocks
        if shards_per_site == 1:
            return True
        # Only complete sites count. Otherwise every round would close without the last shard of each site.
        late_sites = {shard // shards_per_site for shard, clock in enumerate(self._clocks) if clock == step}
        return len(self._clocks) - shards_per_site * len(late_sites) >= quorum

    def close_round(self, step: int) -> tuple[GradientHeader, ...]:
        """Close the round of `step`, and return the pushes to apply. Shards that have not arrived skip the step."""
        for shard, state in enumerate(self._shards):
            if self._clocks[shard] == step:
                self._clocks[shard] += 1
                state.record_missed_round()
        # Sort by shard, so that the floating-point sum does not depend on the order of arrival.
        pushes = tuple(sorted(self.pushes, key=attrgetter("shard")))
        self.arrived.clear()
        self.pushes.clear()
        return pushes

    def roll_back(self) -> list[GradientHeader]:
        """Discard the open round, and return its gradients. Their shards repeat the step."""
        discarded = list(self.arrived.values())
        for header in discarded:
            self._clocks[header.shard] -= 1
        self.arrived.clear()
        self.pushes.clear()
        return discarded

    def applied_steps(self, shard: int) -> int:
        """Return the clock that a shard would have without the open round."""
        if shard in self.arrived:
            return self._clocks[shard] - 1
        return self._clocks[shard]
