"""Server-side optimizers: pure `(init, update)` pairs over blocks of one flat vector.

A new optimizer needs its update rule in `elementwise`, and its record in `wire.job.optimizer_section`.
"""

from __future__ import annotations

from paramserver.server.partition.optimizers import elementwise, fused, lbfgs
from paramserver.server.partition.optimizers.optimizer import Optimizer, StepInfo, slice_state
from paramserver.wire.job.optimizer_section import OptimizerSection
from paramserver.wire.tensors import kernels

__all__ = ["Optimizer", "StepInfo", "fused", "lbfgs", "make_optimizer", "slice_state"]


def make_optimizer(section: OptimizerSection, fuse: bool = kernels.AVAILABLE) -> Optimizer:
    """Return the built-in optimizer that a job asks for; schedule and clipping are separate.

    With `fuse`, a compiled form is used if there is one. It is faster and gives bit-identical results.
    """
    if section.uses_line_search:
        return lbfgs.lbfgs(section.curvature)
    if fuse and section.name == "sgd" and section.momentum:
        return fused.fused_momentum(section.momentum, section.nesterov, section.weight_decay)
    if fuse and section.name in ("adam", "adamw"):
        decoupled = section.name == "adamw"
        return fused.fused_adam(section.beta1, section.beta2, section.epsilon, section.weight_decay, decoupled)
    return elementwise.from_section(section)
