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
    s = section
    match s.name:
        case "sgd" if fuse and s.momentum:
            return fused.fused_momentum(s.momentum, s.nesterov, s.weight_decay)
        case "sgd":
            return elementwise.sgd(s.momentum, s.nesterov, s.weight_decay)
        case "adam" | "adamw":
            make = fused.fused_adam if fuse else elementwise.adam
            return make(s.beta1, s.beta2, s.epsilon, s.weight_decay, decoupled=s.name == "adamw")
        case "adagrad":
            return elementwise.adagrad(s.epsilon, s.initial_accumulator, s.weight_decay)
        case "rmsprop":
            return elementwise.rmsprop(s.rho, s.epsilon, s.momentum, s.weight_decay)
        case "ftrl":
            return elementwise.ftrl(s.l1, s.l2, s.beta)
        case "lbfgs":
            return lbfgs.lbfgs(s.curvature)
