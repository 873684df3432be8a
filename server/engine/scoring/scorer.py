"""Asks workers to score θ, and turns their scores into effects.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

from paramserver.server.engine import events as ev
from paramserver.server.engine import line_search
from paramserver.server.engine.events import Assignment, Effect, Kind
from paramserver.server.engine.health import failures
from paramserver.server.engine.leases import WorkerState
from paramserver.server.engine.scoring.site_scoring import SiteScoring
from paramserver.server.engine.scoring.validation import SiteScores, Validation
from paramserver.server.engine.view import TrainingView
from paramserver.wire.job.schema import HELD_OUT
from paramserver.wire.job.states import Ending

#: What scores mean for the job: it is done, it fails, or (None) it continues.
Verdict = Ending | ev.Broken | None


class Scorer:
    """The scoring of one job. Without sites, the holder of shard 0 scores θ. With sites, all of them do."""

    def __init__(self, validation: Validation) -> None:
        self.validation = validation
        #: Set while the job waits for the sites to score θ.
        self.site_scoring: SiteScoring | None = None

    def add_assignment(self, engine: TrainingView, worker: WorkerState, work: list[Assignment]) -> None:
        """Put a validation in front of a worker's next work, if one is due."""
        shard = self._shard_to_score(engine, worker, work)
        worker.validates = shard is not None
        if shard is not None:
            work.insert(0, Assignment(Kind.VALIDATION, shard, engine.leases.shards[shard].term, engine.clocks[shard]))

    def _shard_to_score(self, engine: TrainingView, worker: WorkerState, work: list[Assignment]) -> int | None:
        if self.site_scoring is not None:
            return self.site_scoring.shard_of(worker)
        if engine.job.data.sites or 0 not in worker.shards:
            return None
        if engine.is_finishing:
            return 0
        # Validate only once the shard may proceed. In rounds, θ is then the version that this step uses.
        may_proceed = any(assignment.kind is Kind.GRADIENT and assignment.shard == 0 for assignment in work)
        return 0 if may_proceed and self.validation.is_due(engine.clocks[0]) else None

    def on_scores(self, engine: TrainingView, scored: ev.Scored, effects: list[Effect], now: float) -> Verdict:
        """Record the scores of θ, unless they are late or duplicates."""
        data = engine.job.data
        shard = engine.leases.shards[scored.shard]
        missing = [key for key in HELD_OUT if getattr(data, key) and getattr(scored, key) is None]
        if data.sites and missing:
            reason = f"the scores of a site lack the sums over its {missing[0]} data"
            refusal = ev.Refuse(scored.worker, scored.shard, scored.step, ev.Code.INVALID, reason, "numbers")
            return failures.refuse(engine, refusal, effects, now)
        if self.site_scoring is not None:
            shard.deaths = 0
            self.site_scoring.add(scored)
        elif not data.sites and self.validation.expects(scored, engine.version, engine.is_finishing):
            shard.deaths = 0
            return self._record(engine, scored, None, effects, now)
        return None

    def advance_sites(self, engine: TrainingView, effects: list[Effect], now: float) -> tuple[bool, Verdict]:
        """Begin or end the pause in which sites score θ.

        Returns:
            Whether waiting workers may now have work, and the verdict if the pause has ended.
        """
        if self.site_scoring is None:
            if not self._is_due_at_sites(engine):
                return False, None
            self.site_scoring = SiteScoring(self.validation.shards, engine.leases)
        if self.site_scoring.begin(engine.version, may_change=not (engine.policy.has_rounds or engine.is_finishing)):
            return True, None
        backups = engine.job.train.backup_workers if engine.policy.quorum else 0
        if not self.site_scoring.is_complete(backups, engine.deadlines, now):
            return False, None
        scored, site_scores = self.site_scoring.combine(engine.slowest_clock, engine.sites, effects)
        self.site_scoring = None
        return True, self._record(engine, scored, site_scores, effects, now)

    def late_shards(self) -> list[int]:
        """Return the shards that hold up a job which waits for scores."""
        if self.site_scoring is not None:
            return self.site_scoring.late_shards()
        return list(self.validation.shards)

    def _is_due_at_sites(self, engine: TrainingView) -> bool:
        if engine.phase != "train" or not self.validation.is_unscored(engine.version):
            return False
        return engine.is_finishing or self.validation.is_due(engine.slowest_clock)

    def _record(
        self, engine: TrainingView, scored: ev.Scored, site_scores: SiteScores | None, effects: list[Effect], now: float
    ) -> Verdict:
        validation = self.validation
        is_current = scored.version == engine.version
        has_settled = line_search.has_settled(engine)
        if has_settled and not is_current:
            # Drop scores requested before the search ended: a job resumed at this step would not have them.
            return None
        if reason := validation.why_incomplete(scored):
            return ev.Broken(reason, "job")
        # A longer search would score its next trial at this step, not the settled θ.
        is_regular = validation.is_due(scored.step) and not has_settled
        is_extra = engine.is_finishing and is_current and not is_regular
        if validation.record(scored, is_extra, site_scores):
            effects.append(ev.Keep(scored.version, is_extra))
        if engine.job.data.validation:
            effects.append(ev.Validated(scored, validation.epochs(scored.step), now - engine.train_started))
        if not engine.is_finishing:
            return validation.why_stop()
        if validation.is_unscored(engine.version):
            # These scores are for an earlier θ; keep waiting for the final one.
            return None
        return Ending(engine.cause, engine.reason)
