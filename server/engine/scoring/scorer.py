"""Asks workers to score θ, and turns their scores into effects.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

import math

from paramserver.server.engine import events as ev
from paramserver.server.engine import line_search
from paramserver.server.engine.assignments import available_shards
from paramserver.server.engine.events import Assignment, Kind
from paramserver.server.engine.health import failures
from paramserver.server.engine.scoring.final_loss import NOT_SCORED, FinalLoss
from paramserver.server.engine.scoring.scoring_round import ScoringRound, spare_sites
from paramserver.server.engine.scoring.validation import SiteScores, Validation
from paramserver.server.engine.view import EngineView
from paramserver.wire.job.schema import HELD_OUT
from paramserver.wire.job.states import Ending, Phase

#: What scores mean for the job: training is over, it fails, or (None) it continues.
Verdict = Ending | ev.Broken | None


class Scorer:
    """The scoring of one job. The holder of shard 0 scores θ alone, unless the data has several parts."""

    def __init__(self, validation: Validation, final_loss: float | None = None, constant_loss: float = 0.0) -> None:
        self.validation = validation
        #: Set while the job waits for the sums of all parts.
        self.round: ScoringRound | None = None
        #: The loss of the result on the training data; None unless it was scored.
        self.final_loss = final_loss
        #: See `StatusResponse.constant_loss`.
        self.constant_loss = constant_loss
        #: Set once the result is being scored on the training data.
        self._final: FinalLoss | None = None
        self.final_began_at = math.inf
        self._is_final_over = False
        #: The job's step when the holder of shard 0 was last asked to score θ alone.
        self._asked_at_step = 0

    @property
    def is_scoring_result(self) -> bool:
        """Whether only the final loss is missing."""
        return self._final is not None

    @property
    def best_version_to_score(self) -> int:
        """See `Grant.best_version`."""
        return 0 if self._final is None else self._final.best_version

    def add_assignments(self, engine: EngineView, name: str, work: list[Assignment]) -> None:
        """Put the scoring that is due in front of a worker's next work."""
        if self._final is None and not self.validation.is_wanted:
            return
        if self._final is not None:
            scoring = self._final.assignments(engine, name)
        else:
            scoring = [
                Assignment(Kind.VALIDATION, shard, engine.leases.shards[shard].term, engine.clocks[shard])
                for shard in self._shards_to_validate(engine, name, work)
            ]
        engine.leases.workers[name].validates = bool(scoring)
        work[:0] = scoring

    def _shards_to_validate(self, engine: EngineView, name: str, work: list[Assignment]) -> list[int]:
        worker = engine.leases.workers[name]
        if self.round is not None:
            return self.round.pending_among(available_shards(engine, name))[: worker.processes]
        if 0 not in worker.shards or self.validation.adds_sums:
            return []
        if not engine.is_finishing:
            if not self.validation.is_due(engine.step):
                return []
            # In rounds, validate only once the shard may proceed. θ is then the version that this step uses.
            if engine.policy.has_rounds and not any(each.kind is Kind.GRADIENT and each.shard == 0 for each in work):
                return []
        self._asked_at_step = engine.step
        return [0]

    def advance_final_loss(self, engine: EngineView) -> bool:
        """Begin or end the final loss of a job that `is_finishing`. Return whether waiting workers now have work."""
        if self._is_final_over:
            return False
        if self._final is not None:
            if self._final.is_over(engine):
                self.final_loss = self._final.result(engine)
                self.constant_loss = self._final.constant_loss
                self._is_final_over = True
            return False
        if not engine.job.has_final_loss or self._needs_validation(engine):
            return False
        best_version = self.validation.state.best_version if engine.job.returns_best else 0
        version = best_version or engine.version
        # With `int8` and `int4`, the server rounds its own θ too. Only `bf16` gives the workers a different one.
        workers_have_result = version == engine.version and engine.job.wire.pull != "bf16"
        self._final = FinalLoss(engine, 0 if workers_have_result else version)
        self.final_began_at = engine.context.now
        engine.context.effects.append(ev.BeginFinalLoss())
        return True

    def abandon_final_loss(self, engine: EngineView, reason: str) -> bool:
        """Give up on the final loss after workers have failed. Return False if training or validation is unfinished."""
        if not engine.is_finishing or self._needs_validation(engine):
            return False
        engine.context.effects.append(ev.Warn(f"{NOT_SCORED}: {reason}"))
        self._is_final_over = True
        return True

    def is_complete(self, engine: EngineView) -> bool:
        """Return whether a job that `is_finishing` has its last validation and its final loss, if it needs them."""
        return self._is_final_over or not (engine.job.has_final_loss or self._needs_validation(engine))

    def _needs_validation(self, engine: EngineView) -> bool:
        # After early stopping, the result is an earlier θ.
        return engine.cause != "validation" and self.validation.is_unscored(engine.version)

    def on_scores(self, engine: EngineView, scored: ev.Scored) -> Verdict:
        """Record the scores of θ, unless they are late or duplicates."""
        shard = engine.leases.shards[scored.shard]
        if self._final is not None or scored.training is not None:
            if self._final is not None and scored.training is not None:
                shard.deaths = 0
                self._final.round.add(scored)
            return None
        if reason := self._why_invalid(engine, scored):
            refusal = ev.Refuse(scored.worker, scored.shard, scored.step, ev.Code.INVALID, reason, "numbers")
            return failures.refuse(engine, refusal)
        if not engine.policy.has_rounds:
            # The message has the step of its shard, which may be far from the job's.
            scored = scored._replace(step=self._asked_at_step)
        if self.round is not None:
            shard.deaths = 0
            self.round.add(scored)
        elif not self.validation.adds_sums and self.validation.expects(scored, engine.version, engine.is_finishing):
            shard.deaths = 0
            return self._record(engine, scored, None)
        return None

    def _why_invalid(self, engine: EngineView, scored: ev.Scored) -> str:
        data = engine.job.data
        if data.sites:
            missing = [key for key in HELD_OUT if getattr(data, key) and getattr(scored, key) is None]
            return f"the scores of a site lack the sums over its {missing[0]} data" if missing else ""
        has_sums = scored.validation is not None
        if has_sums == self.validation.is_divided:
            return ""
        return (
            f"this worker has scored {'a part' if has_sums else 'all'} of {data.validation}, unlike the worker that "
            "began the job. Give all workers the same validation data"
        )

    def advance_round(self, engine: EngineView) -> tuple[bool, Verdict]:
        """Begin or end the pause in which θ is scored in parts.

        Returns:
            Whether waiting workers may now have work, and the verdict if the pause has ended.
        """
        if self.round is None:
            if not self._is_round_due(engine):
                return False, None
            self.round = ScoringRound(self.validation.shards, engine.leases)
        if self.round.begin(engine.version, may_change=not (engine.policy.has_rounds or engine.is_finishing)):
            return True, None
        if not self.round.is_complete(spare_sites(engine), engine.deadlines, engine.context.now):
            return False, None
        if self.validation.is_divided and not self.round.has_validation_rows():
            cause = "every row has a weight of 0, an ignored target, or an empty cell for which data.missing drops it"
            return True, ev.Broken(f"{engine.job.data.validation}: there is nothing to score, because {cause}", "data")
        scored, site_scores = self.round.combine(engine.step, engine.sites)
        self.round = None
        return True, self._record(engine, scored, site_scores)

    def late_shards(self) -> list[int]:
        """Return the shards that hold up a job which waits for scores."""
        if self._final is not None:
            return self._final.round.late_shards()
        if self.round is not None:
            return self.round.late_shards()
        return list(self.validation.shards)

    def _is_round_due(self, engine: EngineView) -> bool:
        if engine.phase is not Phase.TRAIN or not self._needs_validation(engine):
            return False
        return engine.is_finishing or self.validation.is_due(engine.step)

    def _record(self, engine: EngineView, scored: ev.Scored, site_scores: SiteScores | None) -> Verdict:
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
            engine.context.effects.append(ev.Keep(scored.version, is_extra))
        if engine.job.data.validation:
            engine.context.effects.append(
                ev.Validated(scored, validation.epochs(scored.step), engine.context.now - engine.train_started)
            )
        return None if engine.is_finishing else validation.why_stop()
