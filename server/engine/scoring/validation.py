"""When θ is scored on the validation data, which θ is the best, and when a lack of progress ends the training.

The worker that holds shard 0 scores θ before it computes its next step. In rounds, θ does not change meanwhile, so the
scores are reproducible bit for bit. The last θ is scored before the job ends.

With sites or with large validation data, several workers score θ, see `scoring_round`.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from paramserver.server.engine.events import Scored
from paramserver.snapshots.engine_state import ValidationState
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import Ending
from paramserver.wire.job.watched import Watched


class SiteScores(NamedTuple):
    """What the sites report about a θ, besides its validation scores."""

    test: dict[str, float]
    #: The summed validation loss of each site that took part, by its first shard.
    losses: dict[int, float]


class Validation:
    """The validations of one job, which may have none; `steps_per_epoch` may be a fraction."""

    def __init__(
        self, job: Job, steps_per_epoch: float, state: ValidationState | None = None, total_epochs: float = math.inf
    ) -> None:
        #: Whether workers score validation data, or test data at their sites.
        self.is_wanted = job.is_scored_by_workers
        self._interval = job.data.validate_every * steps_per_epoch if job.data.validation else math.inf
        self._data = job.data
        self._has_sites = job.data.sites > 0
        #: Whether the validation data has a part for each shard. The worker that sends the first θ reports this.
        self.is_divided = False
        self._patience = job.stop.early_stopping
        self._steps_per_epoch = steps_per_epoch
        self._total_epochs = total_epochs
        self._watched = Watched.parse(job.stop.watch)
        self.state = state or ValidationState()

    @property
    def shards(self) -> range:
        """The shards whose holders score θ: all of them, the first of each site, or only shard 0."""
        return range(0, self._data.shards, 1 if self.is_divided else self._data.shards_per_site)

    @property
    def adds_sums(self) -> bool:
        """Whether workers send sums in a `ScoringRound`, instead of finished scores."""
        return self.is_divided or self._has_sites

    def is_due(self, step: int) -> bool:
        """Return whether θ is to be scored before `step`: an interval has ended since the last validation."""
        return self.is_wanted and self._intervals(step) > self._intervals(self.state.step)

    def expects(self, scored: Scored, version: int, is_finishing: bool) -> bool:
        """Return whether these scores count; duplicates do not. `version` is the current version of θ."""
        is_expected = is_finishing or self.is_due(scored.step)
        return scored.shard in self.shards and is_expected and self.state.version < scored.version <= version

    def is_unscored(self, version: int) -> bool:
        """Return whether the final θ, at `version`, still has to be scored."""
        return self.is_wanted and version != self.state.version

    def epochs(self, step: int) -> float:
        """Return the number of epochs before a step."""
        return min(step / self._steps_per_epoch, self._total_epochs)

    def why_incomplete(self, scored: Scored) -> str:
        """Return an error that lists the available scores if the watched score is missing; empty otherwise."""
        if self._watched.value(scored.loss, dict(scored.metrics)) is not None:
            return ""
        names = ", ".join(["loss", *dict(scored.metrics)])
        return f"stop.watch = {self._watched.name!r}, but the validation has no such score. Allowed: {names}"

    def record(self, scored: Scored, is_extra: bool, site_scores: SiteScores | None = None) -> bool:
        """Record scores; return whether they are the best so far. `is_extra`: a longer job would not have them."""
        step = scored.step
        version = scored.version
        previous = self.state
        test, losses = site_scores or SiteScores({}, {})
        changes = {"step": step, "version": version, "test": test, "worse": previous.worse + 1}
        value = self._watched.value(scored.loss, dict(scored.metrics))
        is_best = value is not None and value < previous.best_loss
        if previous.best_version and losses.keys() != previous.best_losses.keys():
            # Scores over different sites cannot be compared, but the losses of their common sites can.
            gains = [previous.best_losses[site] - losses[site] for site in sorted(losses.keys() & previous.best_losses)]
            is_best = value is not None and value < math.inf and (not gains or sum(gains) > 0)
        if is_best:
            changes |= {"best_version": version, "best_epoch": self.epochs(step), "best_loss": value}
            changes |= {"best_test": test, "best_losses": losses, "worse": 0}
        self.state = previous.model_copy(update=changes | {"before_extra": previous if is_extra else None})
        return is_best

    def test_scores(self, version: int, returns_best: bool) -> dict[str, float]:
        """Return the sites' test scores for the result of a job that ends at `version`; empty if there are none."""
        if returns_best and self.state.best_version:
            return self.state.best_test
        return self.state.test if self.state.version == version else {}

    def forget_best(self) -> None:
        """Forget the best validation, because its θ is lost. The next one becomes the best."""
        self.state = self.state.without_best()

    def why_stop(self) -> Ending | None:
        """Return why training is over after a validation; None if it continues."""
        state = self.state
        if not self._patience or state.worse < self._patience:
            return None
        times = "validation" if state.worse == 1 else f"{state.worse} validations"
        name, is_higher_better = self._watched
        better, best = ("higher", "highest") if is_higher_better else ("lower", "lowest")
        value = -state.best_loss if is_higher_better else state.best_loss
        description = f"{value:.6g} after epoch {state.best_epoch:.4g}" if state.best_version else "never finite"
        return Ending("validation", f"early stopping: {times} without a {better} {name}; the {best} was {description}")

    def _intervals(self, step: int) -> int:
        # Allow for rounding: in floating point, an interval of 0.07 · 100 steps is slightly longer than 7.
        return math.floor(step / self._interval + 1e-9)
