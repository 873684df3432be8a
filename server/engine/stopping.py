"""When training ends: after the last step, at the target loss, or once it has converged.

Early stopping is in `validation`. This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from paramserver.server.engine.health.result_warnings import DIVERGED
from paramserver.snapshots.engine_state import EngineState, MeanLoss
from paramserver.wire.errors import how_to_set
from paramserver.wire.job.length import steps_per_epoch
from paramserver.wire.job.schema import Job, StopSection
from paramserver.wire.job.states import Cause, Ending

#: How many times in a row `stop.tolerance` must be met.
PATIENCE = 3

#: `stop.target_loss` is compared with the mean loss of an epoch, or of this many rows if an epoch is longer.
TARGET_ROWS = 10_000
#: A mean that does not cover an epoch has at least this many steps. Programs use it too: they have no epochs.
MIN_TARGET_STEPS = 10
#: A job has missed its target if the loss of its result exceeds it by more than this share.
TARGET_MARGIN = 0.05


class StopRule:
    """Counts consecutive updates and steps that changed little, and decides when training is over."""

    def __init__(self, stop: StopSection, state: EngineState | None = None) -> None:
        self._stop = stop
        #: Steps in a row whose loss changed by less than the tolerance.
        self.flat_losses = state.flat_losses if state else 0
        #: Updates in a row whose gradient was below the tolerance.
        self.small_gradients = state.small_gradients if state else 0
        self.mean_loss = state.mean_loss if state else MeanLoss()

    def record_loss(self, loss: float, weight: float, period: int) -> None:
        """Add the loss of a step to the mean, which starts again after `period` steps.

        A sliding mean would span two epochs, and so could be low only because it misses the hardest rows.
        """
        mean = MeanLoss() if self.mean_loss.is_complete else self.mean_loss
        total = mean.weight + weight
        steps = mean.steps + 1
        self.mean_loss = MeanLoss(
            loss=mean.loss + weight / total * (loss - mean.loss), weight=total, steps=steps, is_complete=steps >= period
        )

    def after_step(self, job: Job, previous_loss: float, loss: float) -> Ending | None:
        """Return why the loss of a step ends the training; None if it does not."""
        if tolerance := self._stop.tolerance:
            change = abs(loss - previous_loss) / max(abs(previous_loss), abs(loss), math.ulp(0.0))
            self.flat_losses = self.flat_losses + 1 if change < tolerance else 0
        return self._why_loss_ends(job)

    def why_over(self, job: Job) -> Ending | None:
        """Return why training ends regardless of the steps left; None if it continues."""
        stop = self._stop
        if stop.tolerance and self.small_gradients >= PATIENCE:
            return Ending("converged", f"converged: gradient norm below {stop.tolerance:g} {PATIENCE} times")
        return self._why_loss_ends(job)

    def _why_loss_ends(self, job: Job) -> Ending | None:
        stop = self._stop
        is_recent = job.train.mode != "sync"
        mean = self.mean_loss
        if stop.target_loss is not None and mean.is_complete and mean.loss <= stop.target_loss:
            subject = (
                "the loss of the last step" if mean.steps == 1 else f"the mean loss of the last {mean.steps} steps"
            )
            return Ending("target", f"{subject}, {mean.loss:.6g}, reached the target {stop.target_loss:g}")
        if stop.tolerance and self.flat_losses >= PATIENCE:
            subject = "the loss of recent pushes" if is_recent else "the loss"
            return Ending(
                "converged", f"converged: {subject} changed by less than {100 * stop.tolerance:g} % {PATIENCE} times"
            )
        return None

    def after_update(self, gradient_norm: float) -> Ending | None:
        """Return why training is over after an update with a gradient of this norm; None if it continues."""
        stop = self._stop
        self.small_gradients = self.small_gradients + 1 if gradient_norm < stop.tolerance else 0
        if not stop.tolerance or self.small_gradients < PATIENCE:
            return None
        return Ending(
            "converged", f"converged: gradient norm {gradient_norm:.3g} below {stop.tolerance:g} {PATIENCE} times"
        )


def target_period(job: Job, rows: Sequence[int]) -> int:
    """Return the number of steps whose mean loss is compared with the target, given each shard's row count."""
    if job.program is not None:
        # A line search needs the loss of all rows in every step.
        return 1 if job.optimizer.uses_line_search else MIN_TARGET_STEPS
    per_epoch = steps_per_epoch(job, rows)
    enough = max(MIN_TARGET_STEPS, per_epoch * TARGET_ROWS / sum(rows))
    return math.ceil(min(per_epoch, enough))


def with_missed_target(job: Job, ending: Ending, final_loss: float | None) -> Ending:
    """Return an ending, corrected if the steps have reached the target but the result misses it."""
    target = job.stop.target_loss
    if ending.cause != "target" or target is None or final_loss is None:
        return ending
    if final_loss <= target + TARGET_MARGIN * abs(target):
        return ending
    return Ending("missed_target", f"{ending.reason}; the result misses it, with a loss of {final_loss:.6g}")


def all_complete(job: Job, total_steps: int) -> Ending:
    """Return the ending of a job after its last step. A line search should have stopped by itself before then."""
    if job.train.updates is not None:
        return Ending("steps", _complete(job.train.updates, "update"))
    more = ", but the search for the minimum needs more" if job.optimizer.uses_line_search else ""
    return Ending("steps", _complete(total_steps, "step") + more)


def _complete(count: int, noun: str) -> str:
    return f"the only {noun} is complete" if count == 1 else f"all {count} {noun}s are complete"


def out_of_time(limit_s: float) -> Ending:
    """Return the ending of a job that has reached `stop.max_seconds`."""
    return Ending("time", f"the time limit of {limit_s:g} s is reached")


def explain_divergence(job: Job, version: int, reason: str) -> str:
    """Explain values that are no longer finite, and name the settings that help."""
    if job.optimizer.uses_line_search:
        return f"{reason}; check the data and the model{_standardize_advice(job)}"
    # Local steps change a worker's copy of θ before the first update.
    if not version and not job.train.uses_local_steps:
        return (
            f"{reason}; θ has had no update yet, so {learning_rate_setting(job)} is not the cause: check the data and "
            f"the model{_standardize_advice(job)}"
        )
    return f"{DIVERGED}: {divergence_advice(job)}; {reason}"


def explain_unfinished_search(job: Job, cause: Cause, steps: int) -> str:
    """Return a warning if a line search has ended before the minimum, and otherwise an empty string."""
    if not job.optimizer.uses_line_search or cause not in ("stalled", "steps"):
        return ""
    if cause == "stalled":
        precision = "" if job.train.dtype == "float64" else ", or use float64"
        return (
            "lbfgs has stalled before the minimum: check the gradient's sign, and that the gradient and the loss are "
            f"computed from the same function over all rows. If they are, scale the features{precision}"
        )
    longer = f"steps={10 * steps}" if job.train.steps else f"epochs={math.ceil(10 * (job.train.epochs or steps))}"
    other = "scale the features" if job.program else "a higher penalty l2 in the options of the model"
    return f"lbfgs has not found the minimum after {steps} steps: set {longer}, or {other}"


def divergence_advice(job: Job) -> str:
    """Return what the user can do about a divergence."""
    train = job.train
    lower = f"lower {learning_rate_setting(job)}"
    if train.weighted:
        lower += f" (with weighted, the gradient of a slow shard can count about {train.staleness + 1} times)"
    if job.program is not None:
        lower = f"scale the features, check the gradient's sign, or {lower}, and start a new run"
    return f"{error_feedback_advice(job)}{lower}{_standardize_advice(job)}"


def _standardize_advice(job: Job) -> str:
    can_standardize = not (job.data.standardize or job.privacy or job.program)
    return f", or set {how_to_set('data.standardize', True)}" if can_standardize else ""


def learning_rate_setting(job: Job) -> str:
    """Return the setting that decides the size of the steps, with its value."""
    if job.train.local_learning_rate is not None:
        return f"local_learning_rate={job.train.local_learning_rate:g}"
    return f"learning_rate={job.optimizer.learning_rate:g}"


def error_feedback_advice(job: Job) -> str:
    """Return a prefix for the advice on a rising loss; empty if the job has no error feedback."""
    if not job.wire.has_residual:
        return ""
    return (
        "error feedback is on, and it amplifies the error of an unbiased compressor. If yours is unbiased, set "
        f"{how_to_set('wire.error_feedback', False)}. Otherwise, "
    )
