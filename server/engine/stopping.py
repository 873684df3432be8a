"""When training ends: after the last step, at the target loss, or once it has converged.

Early stopping is in `validation`. This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

import math

from paramserver.wire.errors import how_to_set
from paramserver.wire.job.schema import Job, StopSection
from paramserver.wire.job.states import Ending

#: How many times in a row `stop.tolerance` must be met.
PATIENCE = 3


class StopRule:
    """Counts consecutive updates and steps that changed little, and decides when training is over."""

    def __init__(self, stop: StopSection, flat_losses: int = 0, small_gradients: int = 0) -> None:
        self._stop = stop
        #: Steps in a row whose loss changed by less than the tolerance.
        self.flat_losses = flat_losses
        #: Updates in a row whose gradient was below the tolerance.
        self.small_gradients = small_gradients

    def after_step(self, job: Job, steps: int, total_steps: int, previous_loss: float, loss: float) -> Ending | None:
        """Return why training is over after `steps` steps; None if it continues."""
        if tolerance := self._stop.tolerance:
            change = abs(loss - previous_loss) / max(abs(previous_loss), abs(loss), math.ulp(0.0))
            self.flat_losses = self.flat_losses + 1 if change < tolerance else 0
        if ending := self._why_loss_ends(loss):
            return ending
        if steps >= total_steps:
            return all_complete(total_steps, job.optimizer.uses_line_search)
        return None

    def why_over(self, loss: float) -> Ending | None:
        """Return why training ends regardless of the steps left; None if it continues. `loss` is the last step's."""
        stop = self._stop
        if stop.tolerance and self.small_gradients >= PATIENCE:
            return Ending("converged", f"converged: gradient norm below {stop.tolerance:g} {PATIENCE} times")
        return self._why_loss_ends(loss)

    def _why_loss_ends(self, loss: float) -> Ending | None:
        stop = self._stop
        if stop.target_loss is not None and loss <= stop.target_loss:
            return Ending("target", f"loss {loss:.6g} reached the target {stop.target_loss:g}")
        if stop.tolerance and self.flat_losses >= PATIENCE:
            return Ending(
                "converged",
                f"converged: the loss changed by less than {100 * stop.tolerance:g} % {PATIENCE} times",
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


def all_complete(total_steps: int, uses_line_search: bool) -> Ending:
    """Return the ending of a job after its last step. A line search should have stopped by itself before then."""
    more = ", but the search for the minimum needs more" if uses_line_search else ""
    return Ending("steps", f"all {total_steps} steps are complete{more}")


def out_of_time(limit_s: float) -> Ending:
    """Return the ending of a job that has reached `stop.max_seconds`."""
    return Ending("time", f"the time limit of {limit_s:g} s is reached")


def explain_divergence(job: Job, version: int, reason: str) -> str:
    """Explain values that are no longer finite, and name the settings that help."""
    train = job.train
    rate = learning_rate_setting(job)
    can_standardize = not (job.data.standardize or job.privacy or job.program)
    standardize = f", or set {how_to_set('data.standardize', True)}" if can_standardize else ""
    if job.optimizer.uses_line_search:
        return f"{reason}; check the data and the model{standardize}"
    # Local steps change a worker's copy of θ before the first update.
    if not version and not train.uses_local_steps:
        return (
            f"{reason}; θ has had no update yet, so {rate} is not the cause: check the data and the model{standardize}"
        )
    lower = f"lower {rate}"
    if train.mode != "sync" and job.data.shards > 1 and train.local_learning_rate is None:
        lower += f" (in {train.mode} mode each of the {job.data.shards} shards makes an update of its own with it)"
    return f"the run diverged: {error_feedback_advice(job)}{lower}{standardize}; {reason}"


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
