"""Runs a trial: with `simulate` in virtual time, or with `train` in real time."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from typing import Any

from paramserver.api.train import train
from paramserver.client.connection.updates import Update
from paramserver.lab.simulation import Moment, simulate, simulated_arguments
from paramserver.lab.trials.trial import Target, Trial
from paramserver.training.in_process.client import likely_steps
from paramserver.training.progress.callbacks import asks_to_stop
from paramserver.wire.errors import JobFailed, RequestError
from paramserver.wire.job.schema import Job
from paramserver.wire.job.watched import Watched

#: Epochs between two scores in virtual time, if the user does not set `validate_every`.
SCORE_INTERVAL_EPOCHS = 0.1
#: A trial in real time has at least this number of steps, however long they take.
MIN_TRIAL_STEPS = 3


def run_in_virtual_time(method: str, arguments: Mapping[str, Any], target: Target | None) -> Trial:
    """Simulate until the validation score reaches the target, or to the end. A failed run is a result too.

    Raises:
        ParamserverError: if the training cannot start, for example because an argument of `simulate` is invalid.
    """
    recorder = _ValidationRecorder(arguments, target)
    # Turn off the workers' periodic validation, because the recorder scores the parameters itself.
    others = {"until": recorder, "validate_every": 1e9, "progress": False}
    try:
        result = simulate(**{**arguments, **others})
        recorder.score()
        job = result.job
        reason = result.reason
        if not recorder.curve:
            raise JobFailed(f"the training ended before its first update: {reason}")
        rate = result.changes.get("learning_rate", job.optimizer.learning_rate)
        trial = recorder.trial(method, job.train.seed, rate, reason)
    except JobFailed as error:
        # Most often, the loss is no longer finite.
        recorder.record(math.nan)
        job = job_of(arguments)
        trial = recorder.trial(method, job.train.seed, job.optimizer.learning_rate, str(error))
        trial = trial._replace(seconds=math.inf)
    return trial._replace(counts=recorder.counts, optimizer=job.optimizer.name.rpartition(":")[2])


def job_of(arguments: Mapping[str, Any]) -> Job:
    """Return the job that `simulate` trains with these arguments."""
    job_arguments = {key: value for key, value in arguments.items() if key not in ("until", "progress")}
    return simulated_arguments(**job_arguments).in_this_process()


def run_in_real_time(method: str, job: Job, limit_s: float, **where: Any) -> Trial:
    """Train for `limit_s` seconds, and score the result on the training data. `where` is passed to `train`.

    Raises:
        ParamserverError: if the job fails.
    """
    own_limit_s = job.stop.max_seconds or math.inf
    # The job must end by itself, because a stopped job is not scored.
    sections = job.model_dump()
    sections["stop"]["max_seconds"] = min(limit_s, own_limit_s)
    recorder = _LossRecorder()
    began = time.monotonic()
    result = train(Job.from_dict(sections).in_folder(job.folder), progress=recorder, **where)
    if result.cause == "interrupt":
        raise KeyboardInterrupt
    is_cut_short = result.cause == "time" and limit_s < own_limit_s
    if is_cut_short and result.steps < MIN_TRIAL_STEPS:
        return run_in_real_time(method, job, (MIN_TRIAL_STEPS + 1) * limit_s, **where)
    if not recorder.curve:
        raise JobFailed(f"the trial with {method} ended before its first step: {result.reason}")
    likely = likely_steps(job, recorder.total_steps, sum(values.size for values in result.theta.values()))
    rate = result.changes.get("learning_rate", job.optimizer.learning_rate)
    return recorder.trial(method, job.train.seed, rate, result.reason)._replace(
        score=math.inf if result.loss is None else result.loss,
        start_s=time.monotonic() - began - recorder.seconds,
        total_steps=result.steps if result.status == "done" and not is_cut_short else max(result.steps, likely),
        running=recorder.running,
    )


class _Recorder:
    """Collects the scores and the totals of a run, and notices when it reaches the target."""

    def __init__(self, watch: str, target: Target | None) -> None:
        self.name, is_higher_better = Watched.parse(watch)
        #: -1 if higher scores are better.
        self.sign = -1 if is_higher_better else 1
        self.curve: list[tuple[float, float]] = []
        self.seconds = 0.0
        self.has_reached = False
        #: Updates, epochs, gradients and pushed bytes.
        self.totals = 0, 0.0, 0, 0
        self._target = target

    def add(self, *scores: tuple[float, float]) -> None:
        """Extend the curve by pairs of the time and the score."""
        self.curve += scores
        if scores and self._target is not None and not self.has_reached:
            recent = self.curve[1 - len(scores) - self._target.points :]
            self.has_reached = self._target.reached(recent, self.sign) is not None

    def trial(self, method: str, seed: int, learning_rate: float, reason: str) -> Trial:
        """Return the record of the training, which has ended for this reason."""
        seconds = self.seconds if self._target is None or self.has_reached else math.inf
        last = self.curve[-1][1]
        best = self.sign * min(self.sign * score for _, score in self.curve)
        if self.has_reached and math.isfinite(last):
            reason = f"the target is reached: {self.name} {last:.4g}"
        return Trial(method, seed, learning_rate, seconds, *self.totals, last, best, reason, self.curve)


class _ValidationRecorder(_Recorder):
    """Scores the parameters every `validate_every` epochs, counted in examples, no matter which worker is slow.

    It is passed to `simulate` as `until`.
    """

    def __init__(self, arguments: Mapping[str, Any], target: Target | None) -> None:
        super().__init__(arguments.get("watch", "loss"), target)
        self._every = arguments.get("validate_every", SCORE_INTERVAL_EPOCHS)
        self._until = arguments.get("until")
        self._intervals = 0
        self._unscored: Moment | None = None
        #: The number of updates and of pushed bytes at each score of the curve.
        self.counts: list[tuple[int, int]] = []

    def __call__(self, moment: Moment) -> bool:
        """Score the moment if an interval has ended; return whether to end the training."""
        self._unscored = moment
        self.seconds = moment.seconds
        self.totals = moment.version, moment.epoch, moment.gradients, moment.pushed_bytes
        # Allow for rounding errors: 0.3 / 0.1 is a little less than 3.
        before = self._intervals
        self._intervals = math.floor(moment.epoch / self._every + 1e-9)
        if self._intervals > before:
            self.score()
        return self.has_reached or (self._until is not None and asks_to_stop(self._until(moment)))

    def score(self) -> None:
        """Score the last moment, unless that has been done."""
        if self._unscored is None:
            return
        scores = self._unscored.scores()
        self._unscored = None
        if self.name not in scores:
            raise RequestError(f"watch is {self.name!r}, but the scores are {', '.join(scores)}: watch one of them")
        self.record(scores[self.name])

    def record(self, score: float) -> None:
        """Record a score for the last moment. NaN counts as the worst possible score."""
        updates, _, _, pushed_bytes = self.totals
        self.counts.append((updates, pushed_bytes))
        self.add((self.seconds, self.sign * math.inf if math.isnan(score) else score))


class _LossRecorder(_Recorder):
    """Records the training loss of each step. It is passed to `train` as `progress`."""

    def __init__(self) -> None:
        super().__init__("loss", None)
        self.total_steps = 0
        self.running = 1.0
        #: CPU time and wall-clock time after the first step.
        self._clocks: tuple[float, float] | None = None

    def __call__(self, update: Update) -> None:
        """Record an update."""
        if not update.points:
            return
        self.add(*((point.seconds, point.loss) for point in update.points))
        last = update.points[-1]
        status = update.status
        self.seconds = last.seconds
        self.total_steps = update.total_steps
        self.totals = last.version, last.epoch, sum(each.pushes for each in status.workers), status.bytes_received
        cpu_s = time.process_time()
        now = time.monotonic()
        if self._clocks is None:
            self._clocks = cpu_s, now
        first_cpu_s, first = self._clocks
        if now > first:
            self.running = min(1.0, (cpu_s - first_cpu_s) / (now - first))
