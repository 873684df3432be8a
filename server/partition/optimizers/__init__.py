"""Server-side optimizers: pure `(init, update)` pairs over blocks of one flat vector.

A new optimizer needs a case in `make_optimizer`, and its name, options and defaults in `wire.job.optimizer_section`.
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
    match section.name:
        case "sgd" if fuse and section.momentum:
            return fused.fused_momentum(section.momentum, section.nesterov, section.weight_decay)
        case "sgd":
            return elementwise.sgd(section.momentum, section.nesterov, section.weight_decay)
        case "adam" | "adamw":
            make = fused.fused_adam if fuse else elementwise.adam
            return make(
                section.beta1, section.beta2, section.epsilon, section.weight_decay, decoupled=section.name == "adamw"
            )
        case "adagrad":
            return elementwise.adagrad(section.epsilon, section.initial_accumulator, section.weight_decay)
        case "rmsprop":
            return elementwise.rmsprop(section.rho, section.epsilon, section.momentum, section.weight_decay)
        case "ftrl":
            return elementwise.ftrl(section.l1, section.l2, section.beta)
        case "lbfgs":
            return lbfgs.lbfgs(section.curvature)
