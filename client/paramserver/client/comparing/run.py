"""One run of a comparison."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from paramserver.client.progress.callbacks import asks_to_stop
from paramserver.client.simulation import Moment, simulate
from paramserver.wire.errors import JobFailed, RequestError
from paramserver.wire.watched import Watched

#: Epochs between two scores, if the user does not set `validate_every`.
SCORE_EVERY = 0.1


class Run(NamedTuple):
    """One run of a method in a comparison.

    Attributes:
        method: the name of the method.
        seed: the seed of the run.
        learning_rate: the learning rate; NaN if the run failed with the default one.
        seconds: virtual time until the target was reached; infinity if it was not, or if the run failed. Without a
            target: the duration.
        updates, epochs, gradients, pushed_bytes: the totals at that time, or at the end of the run; see `Moment`.
        score: the last score; the worst possible (±infinity) if the run failed.
        best: the best score.
        reason: why the run ended.
        curve: all scores, as pairs of the virtual time and the score.
    """

    method: str
    seed: int
    learning_rate: float
    seconds: float
    updates: int
    epochs: float
    gradients: int
    pushed_bytes: int
    score: float
    best: float
    reason: str
    curve: list[tuple[float, float]]


def run_once(method: str, arguments: Mapping[str, Any], target: float | None) -> Run:
    """Simulate a method until it reaches the target, or to the end of its training."""
    observer = _Observer(arguments, target)
    # The simulated workers need not score the parameters too.
    others = {"until": observer, "validate_every": 1e9, "progress": False}
    rate, has_failed = arguments.get("learning_rate", math.nan), False
    try:
        result = simulate(**{**arguments, **others})
        reason, rate = result.reason, result.job.optimizer.learning_rate
        observer.score()
    except JobFailed as error:
        # Most often, the loss is no longer finite. That is a result too.
        reason, has_failed = str(error), True
        observer.fail()
    last, curve, sign = observer.last, observer.curve, observer.sign
    is_good = not has_failed and (target is None or observer.has_reached)
    if target is not None and is_good:
        reason = f"the target is reached: {observer.name} {curve[-1][1]:.4g}"
    return Run(
        method=method,
        seed=arguments["seed"],
        learning_rate=rate,
        seconds=last.seconds if last and is_good else math.inf,
        updates=last.version if last else 0,
        epochs=last.epoch if last else 0.0,
        gradients=last.gradients if last else 0,
        pushed_bytes=last.pushed_bytes if last else 0,
        score=curve[-1][1],
        best=sign * min(sign * score for _, score in curve),
        reason=reason,
        curve=curve,
    )


class _Observer:
    """Scores the parameters every `validate_every` epochs, counted in examples, no matter which worker is slow.

    It is passed to `simulate` as `until`, and ends the simulation when the target is reached.
    """

    def __init__(self, arguments: Mapping[str, Any], target: float | None) -> None:
        self.name, is_higher_better = Watched.parse(arguments.get("watch", "loss"))
        #: -1 if higher scores are better.
        self.sign = -1 if is_higher_better else 1
        self.curve: list[tuple[float, float]] = []
        self.last: Moment | None = None
        self._target = target
        self._every = arguments.get("validate_every", SCORE_EVERY)
        self._until = arguments.get("until")
        self._intervals, self._scored_version = 0, 0

    def __call__(self, moment: Moment) -> bool:
        """Score the moment if an interval has ended; return whether to end the training."""
        self.last = moment
        # Allow for rounding errors: 0.3 / 0.1 is a little less than 3.
        before, self._intervals = self._intervals, math.floor(moment.epoch / self._every + 1e-9)
        if self._intervals > before:
            self.score()
        return self.has_reached or (self._until is not None and asks_to_stop(self._until(moment)))

    @property
    def has_reached(self) -> bool:
        """Whether the last score is at least as good as the target."""
        return (
            self._target is not None and bool(self.curve) and self.sign * self.curve[-1][1] <= self.sign * self._target
        )

    def score(self) -> None:
        """Score the last moment, unless that has been done."""
        if self.last is None or self.last.version == self._scored_version:
            return
        self._scored_version = self.last.version
        scores = self.last.scores()
        if self.name not in scores:
            raise RequestError(f"watch is {self.name!r}, but the scores are {', '.join(scores)}: watch one of them")
        self.curve.append((self.last.seconds, scores[self.name]))

    def fail(self) -> None:
        """Record the worst score: the training has failed."""
        self.curve.append((self.last.seconds if self.last else 0.0, self.sign * math.inf))
