"""Decides whether a divergence is certain. Such a job has *exploded*, and fails if it ends in that state.

A rising loss and a growing θ are no proof: sorted data can end with its largest rows while θ is still on its way, and
counts can grow to any size. The proof is a step that is too large. Doubtful jobs get only the warning of `divergence`.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

from paramserver.server.engine.health.first_loss import DIVERGENCE_FACTOR, MIN_START
from paramserver.server.engine.view import EngineView
from paramserver.snapshots.engine_state import Growth
from paramserver.wire.job.schema import Job

#: Outliers and unlucky first batches rarely raise a loss or a gradient by this factor.
EXPLOSION_FACTOR = 1e6

#: A smaller factor suffices for a loss that is scored on many rows, or that stays this high for `RUINED_STEPS` steps.
RUINED_FACTOR = 100
RUINED_STEPS = 3

#: θ must have grown by this factor.
THETA_FACTOR = 10

#: A far too high rate makes θ leap by `THETA_FACTOR` in the first update, and the loss jump by this factor soon after.
JUMP_FACTOR = 1000
JUMP_STEPS = 3
#: Such a run is ruined unless its loss falls below this share of the first. A dead network returns to about the first.
RECOVERED_SHARE = 0.5

#: After an explosion, a θ that has grown by this factor is beyond the scale of any data, even if it has come to rest.
HUGE_FACTOR = 1e8

#: Counts cannot grow by this factor, because float64 stops counting at 10¹⁶.
COUNT_FACTOR = 1e20


def note_loss(growth: Growth, step: int, loss: float, first_loss: float) -> None:
    """Note the loss of a program's step."""
    factor = _loss_factor(loss, first_loss)
    growth.ruined_steps = growth.ruined_steps + 1 if factor >= RUINED_FACTOR else 0
    growth.has_jumped |= step <= JUMP_STEPS and factor >= JUMP_FACTOR


def note_sample(growth: Growth, version: int) -> None:
    """Note the newest magnitudes of a program. They include θ before the update to `version`."""
    growth.has_leapt |= version == growth.first_version + 1 and _theta_factor(growth, growth.last.theta) >= THETA_FACTOR


def has_program_exploded(engine: EngineView, growth: Growth, first_loss: float) -> bool:
    """Return whether a program with the warning "diverged" has certainly diverged."""
    if growth.overflow_version:
        return True
    if _theta_factor(growth, growth.last.theta) < THETA_FACTOR:
        return False
    loss_factor = _loss_factor(engine.loss, first_loss)
    gradient_factor = growth.last.gradient / max(growth.first.gradient, MIN_START)
    overshoots = _overshoots(engine, growth)
    if _may_count(engine.job):
        return gradient_factor >= COUNT_FACTOR or (overshoots and loss_factor >= EXPLOSION_FACTOR)
    if overshoots and (growth.ruined_steps >= RUINED_STEPS or gradient_factor >= EXPLOSION_FACTOR):
        return True
    if growth.has_leapt and growth.has_jumped and loss_factor >= RECOVERED_SHARE:
        return True
    return growth.is_explosive and _theta_factor(growth, growth.largest_theta) >= HUGE_FACTOR


def has_model_exploded(engine: EngineView, first_loss: float) -> bool:
    """Return whether a job with a model has ended with a loss that only a divergence explains."""
    factor = _loss_factor(engine.loss, first_loss)
    if engine.is_loss_recent:
        # This is the loss of one batch, and the job may return an earlier θ.
        return not engine.job.returns_best and factor >= EXPLOSION_FACTOR
    if engine.constant_loss > 0:
        return engine.loss > DIVERGENCE_FACTOR * max(first_loss, engine.constant_loss)
    # An earlier model's first batch can have a loss near 0 by chance.
    return factor >= (EXPLOSION_FACTOR if engine.job.task.start else RUINED_FACTOR)


def _overshoots(engine: EngineView, growth: Growth) -> bool:
    """Return whether the last sampled step of SGD was larger than θ itself."""
    job = engine.job
    optimizer = job.optimizer
    rate = optimizer.learning_rate
    if job.train.reduce == "sum":
        rate *= sum(shard.samples for shard in engine.leases.shards)
    return optimizer.name == "sgd" and not optimizer.clip_norm and rate * growth.last.gradient >= growth.last.theta


def _theta_factor(growth: Growth, theta: float) -> float:
    return theta / max(growth.first.theta, 1.0)


def _loss_factor(loss: float, first_loss: float) -> float:
    return loss / max(first_loss, MIN_START) if first_loss > 0 else 0.0


def _may_count(job: Job) -> bool:
    """Return whether the job adds up what is pushed, which then need not be a gradient."""
    optimizer = job.optimizer
    has_unit_rate = optimizer.name == "sgd" and optimizer.learning_rate == 1 and not optimizer.momentum
    return has_unit_rate or job.train.reduce == "sum" or any(group.learning_rate == 1 for group in optimizer.groups)
