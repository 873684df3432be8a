"""Special handling for line-search optimizers such as L-BFGS.

Each version of θ is then a trial, which may be worse than an earlier one. At the end of training, the optimizer
*settles*: it returns to its best θ, which becomes a new version.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

from paramserver.server.engine.view import EngineView
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import Phase


def is_failed_trial(job: Job, previous_loss: float, loss: float) -> bool:
    """Return whether a step was a trial that raised the loss. The job then keeps reporting the lower loss."""
    return job.optimizer.uses_line_search and previous_loss < loss


def must_settle(engine: EngineView) -> bool:
    """Return whether the optimizer has to return to its best θ if training ends now."""
    is_searching = engine.job.optimizer.uses_line_search and engine.phase is Phase.TRAIN and not engine.is_finishing
    return is_searching and engine.version > 0


def has_settled(engine: EngineView) -> bool:
    """Return whether the search is over, and the job only waits for the scores of its best θ."""
    return engine.job.optimizer.uses_line_search and engine.is_finishing
