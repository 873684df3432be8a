"""From a job's `[optimizer]` section to the functions that apply it.

A new optimizer also needs its name and options in `wire.optimizer_section`.
"""

from __future__ import annotations

from paramserver.server.parameters.optimizers import fused
from paramserver.server.parameters.optimizers.adagrad import adagrad
from paramserver.server.parameters.optimizers.adam import adam
from paramserver.server.parameters.optimizers.ftrl import ftrl
from paramserver.server.parameters.optimizers.lbfgs import lbfgs
from paramserver.server.parameters.optimizers.optimizer import Optimizer
from paramserver.server.parameters.optimizers.own import own_optimizer
from paramserver.server.parameters.optimizers.rmsprop import rmsprop
from paramserver.server.parameters.optimizers.sgd import sgd
from paramserver.wire import kernels
from paramserver.wire.methods import is_own
from paramserver.wire.optimizer_section import OptimizerSection


def make_optimizer(section: OptimizerSection, fuse: bool = kernels.AVAILABLE) -> Optimizer:
    """Return the optimizer that a job asks for; schedule and clipping are separate.

    With `fuse`, a compiled form is used if there is one. It is faster and has the same bits.
    """
    s = section
    if is_own(s.name):
        return own_optimizer(s.name)
    match s.name:
        case "sgd" if fuse and s.momentum:
            return fused.fused_momentum(s.momentum, s.nesterov, s.weight_decay)
        case "sgd":
            return sgd(s.momentum, s.nesterov, s.weight_decay)
        case "adam" | "adamw":
            make = fused.fused_adam if fuse else adam
            return make(s.beta1, s.beta2, s.epsilon, s.weight_decay, decoupled=s.name == "adamw")
        case "adagrad":
            return adagrad(s.epsilon, s.initial_accumulator, s.weight_decay)
        case "rmsprop":
            return rmsprop(s.rho, s.epsilon, s.momentum, s.weight_decay)
        case "ftrl":
            return ftrl(s.l1, s.l2, s.beta)
        case "lbfgs":
            return lbfgs(s.curvature)
