"""Compares the final loss of a built-in model with the loss of a constant prediction.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

import math

from paramserver.server.engine.health.result_warnings import NO_BETTER_THAN_CONSTANT
from paramserver.server.engine.stopping import learning_rate_setting
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from paramserver.wire.statistics.score_sums import constant_loss

#: A model must beat a constant's loss by this fraction. Useful models of rare clicks gain only a few percent.
MIN_GAIN = 0.002
#: If the loss exceeds a constant's by more than this share, the training is to blame, and not the features.
CLEAR_RISE = 0.1
#: The margin for a warm start. The relative error of a mean loss is about 1 / √rows.
STANDARD_ERRORS = 3


def explain_no_gain(job: Job, loss: float, sums: pb.ScoreSums) -> str:
    """Return a warning if a loss is no better than a constant's on the rows of `sums`; empty if it is better."""
    constant = constant_loss(sums)
    if not 0 < constant < math.inf or not sums.weight > 0:
        return ""
    # A warm start is mostly fitted to earlier rows, so a constant may beat it on a few new ones by chance.
    chance = STANDARD_ERRORS / math.sqrt(sums.weight) if job.task.start else 0.0
    if loss < (1 - MIN_GAIN + chance) * constant:
        return ""
    advice = "check that the features can predict the label"
    if job.optimizer.uses_line_search:
        advice += ", and that the penalty is not too high"
    elif loss > (1 + CLEAR_RISE) * constant:
        # An untrained model can be far worse than a constant too, so this need not be an overshoot.
        advice = f"if the loss was falling, train for longer, or raise {learning_rate_setting(job)}"
        advice += ". Otherwise, lower the rate"
    else:
        advice += f". If they can, train for longer, or change {learning_rate_setting(job)}"
    return (
        f"{NO_BETTER_THAN_CONSTANT}: its loss on the training data is {loss:.6g}, and a constant prediction gives "
        f"{constant:.6g}. {advice[0].upper()}{advice[1:]}"
    )
