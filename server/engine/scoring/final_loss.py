"""The last work of a job that `has_final_loss`: every shard scores the resulting θ on its training rows.

The model is already trained by then, so a shard that cannot be scored costs only a warning.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

import math

from paramserver.server.engine import events as ev
from paramserver.server.engine.assignments import available_shards
from paramserver.server.engine.events import Assignment, Kind
from paramserver.server.engine.health.constant_baseline import explain_no_gain
from paramserver.server.engine.health.no_progress import waited_s
from paramserver.server.engine.scoring.scoring_round import ScoringRound, spare_sites
from paramserver.server.engine.view import EngineView
from paramserver.wire.statistics.score_sums import add_sums, constant_loss

#: The job ends without its final loss if the missing shards have had no worker, or an overdue one, for this long.
PATIENCE_S = 30.0

_CONSEQUENCE = "so the reported loss is that of recent pushes, which can be far from the loss of the result"
NOT_SCORED = f"the result could not be scored on the training data, {_CONSEQUENCE}"


class FinalLoss:
    """One scoring of the training data. `best_version` is the version of the result; 0 if workers have that θ."""

    def __init__(self, engine: EngineView, best_version: int) -> None:
        self.best_version = best_version
        #: See `StatusResponse.constant_loss`. It is set by `result`.
        self.constant_loss = 0.0
        self.round = ScoringRound(range(len(engine.clocks)), engine.leases)
        # Training is over, so the gradients that are still being computed will be refused.
        self.round.begin(engine.version, may_change=False)

    def assignments(self, engine: EngineView, name: str) -> list[Assignment]:
        """Return the shards that a worker scores next."""
        leases = engine.leases
        pending = self.round.pending_among(available_shards(engine, name))[: leases.workers[name].processes]
        return [Assignment(Kind.LOSS, shard, leases.shards[shard].term, engine.clocks[shard]) for shard in pending]

    def is_over(self, engine: EngineView) -> bool:
        """Return whether all shards are scored, or the others are not worth waiting for."""
        now = engine.context.now
        pending = self.round.pending
        if any(waited_s(engine, shard, now) < 0 for shard in pending):
            return False
        missing_sites = {engine.sites.name_of(shard) for shard in pending}
        if len(missing_sites) <= spare_sites(engine):
            return True
        return all(waited_s(engine, shard, now) >= PATIENCE_S for shard in pending)

    def result(self, engine: EngineView) -> float | None:
        """Return the mean loss over the rows of all shards, infinity if it is not finite; None if any are missing."""
        if self.round.pending:
            shard = min(self.round.pending)
            site = engine.sites.name_of(shard)
            who = f"site {site}" if site else f"the worker of shard {shard}"
            engine.context.effects.append(ev.Warn(f"{who} was away when the result was scored, {_CONSEQUENCE}"))
            return None
        parts = [scored.training for scored in self.round.received() if scored.training is not None]
        denominator = sum(part.denominator for part in parts)
        if not all(part.HasField("denominator") for part in parts) or not denominator > 0:
            engine.context.effects.append(ev.Warn(NOT_SCORED))
            return None
        # Avoid `sum`: the last bits of its result depend on the Python version.
        total = 0.0
        for part in parts:
            total += part.loss
        loss = total / denominator
        if not math.isfinite(loss):
            loss = math.inf
        sums = add_sums(parts)
        if 0 < (constant := constant_loss(sums)) < math.inf:
            self.constant_loss = constant
        engine.warnings.add("no_gain", explain_no_gain(engine.job, loss, sums))
        return loss
