"""One validation in several parts. Training pauses in every mode, so that the same θ is scored on all parts.

First, the gradients that are still being computed arrive. Then the workers send the sums over each part. A part belongs
to a shard: a site's data to its first shard, and part i of divided validation data to shard i. The sums are added in
the order of the shards, so the scores do not depend on the workers. An event costs the same for any number of parts.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from paramserver.server.engine import events as ev
from paramserver.server.engine.deadlines import Deadlines
from paramserver.server.engine.leases import Leases
from paramserver.server.engine.placement.sites import Sites
from paramserver.server.engine.scoring.validation import SiteScores
from paramserver.server.engine.view import EngineView
from paramserver.v1.paramserver_pb2 import ScoreSums
from paramserver.wire.statistics.score_sums import INEXACT_AUC_WARNING, TOLERATED_AUC_ERROR, auc_error, combined_scores


class ScoringRound:
    """A pause in which the holders of `shards`, one for each part, score θ. No gradient is assigned during it."""

    def __init__(self, shards: range, leases: Leases) -> None:
        self._shards = shards
        self._leases = leases
        #: Shards whose gradient may still be on its way.
        self._computing = list(range(len(leases.shards)))
        #: The version that is scored; None while θ may still change.
        self._version: int | None = None
        #: The shards whose parts were requested, and have not arrived.
        self.pending: set[int] = set()
        self._received: dict[int, ev.Scored] = {}

    def begin(self, version: int, may_change: bool) -> bool:
        """Request scores for a new version, unless a pending gradient `may_change` θ. Return True if requested."""
        while self._computing and not (may_change and self._is_computing(self._computing[-1])):
            self._computing.pop()
        if self._computing or version == self._version:
            return False
        self._version = version
        self.pending = set(self._shards)
        self._received = {}
        return True

    def late_shards(self) -> list[int]:
        """Return the shards whose gradients or sums are missing."""
        return list(filter(self._is_computing, self._computing)) or sorted(self.pending)

    def pending_among(self, shards: Iterable[int]) -> list[int]:
        """Return those of the shards whose parts can be scored now, in ascending order."""
        return sorted(self.pending.intersection(shards))

    def add(self, scored: ev.Scored) -> None:
        """Hold the sums of a part, unless they are duplicates or refer to a different version of θ."""
        if scored.version == self._version and scored.shard in self.pending:
            self.pending.remove(scored.shard)
            self._received[scored.shard] = scored

    def received(self) -> list[ev.Scored]:
        """Return the parts that have arrived, in the order of their shards."""
        return [self._received[shard] for shard in sorted(self._received)]

    def is_complete(self, backups: int, deadlines: Deadlines, now: float) -> bool:
        """Return whether all sums have arrived, except those of at most `backups` sites that are gone or hang."""
        if self._version is None or len(self.pending) > backups:
            return False
        holders = (self._leases.shards[shard].holder for shard in self.pending)
        return all(name is None or deadlines.is_overdue(self._leases.workers[name], now) for name in holders)

    def has_validation_rows(self) -> bool:
        """Return whether any row of the validation data has counted."""
        return any(scored.validation.weight for scored in self._received.values() if scored.validation is not None)

    def combine(self, step: int, sites: Sites) -> tuple[ev.Scored, SiteScores]:
        """Return the combined validation scores, and the `SiteScores`. Warn of missing sites and scores."""
        assert self._version is not None
        received = self.received()
        validation = {scored.shard: scored.validation for scored in received if scored.validation is not None}
        test = [scored.test for scored in received if scored.test is not None]
        for name in map(sites.name_of, sorted(self.pending)):
            self._leases.context.effects.append(
                ev.Warn(f"site {name} was away when the model was scored, so some scores lack its rows")
            )
        if left_out := sorted({name for sums in (*validation.values(), *test) for name in sums.left_out}):
            why = "the model computes them itself, so it is not known how to combine those of several sites"
            self._leases.context.effects.append(ev.Warn(f"the scores {', '.join(left_out)} are left out: {why}"))
        if max(auc_error([*validation.values()]), auc_error(test)) > TOLERATED_AUC_ERROR:
            self._leases.context.effects.append(ev.Warn(INEXACT_AUC_WARNING))
        scores = _scores([*validation.values()])
        loss = scores.pop("loss", math.nan)
        site_scores = SiteScores(_scores(test), {shard: sums.loss for shard, sums in validation.items()})
        return ev.Scored("", 0, 0, step, self._version, loss, tuple(scores.items())), site_scores

    def _is_computing(self, shard: int) -> bool:
        state = self._leases.shards[shard]
        return state.busy and state.holder is not None and not self._leases.workers[state.holder].validates


def spare_sites(engine: EngineView) -> int:
    """Return how many sites a scoring round may leave out. Without sites, another worker can score any part."""
    return engine.job.train.backup_workers if engine.policy.quorum and engine.job.data.sites else 0


def _scores(parts: Sequence[ScoreSums]) -> dict[str, float]:
    """Return the loss and the other scores by name; nothing if the job has no such data."""
    if not parts:
        return {}
    loss, scores = combined_scores(parts)
    return {"loss": loss} | scores
