"""Adagrad."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from paramserver.server.parameters.optimizers.optimizer import Array, Optimizer, StepInfo, add_decay, filled


class AdagradState(NamedTuple):
    """The state of Adagrad."""

    #: The sum of all squared gradients so far, plus the initial accumulator.
    accumulator: Array


def adagrad(epsilon: float = 1e-10, initial_accumulator: float = 0.0, weight_decay: float = 0.0) -> Optimizer:
    """Return Adagrad, which lowers the learning rate of each coordinate as its gradients add up.

        g ← g + weight_decay·θ
        a ← a + g²
        θ ← θ − η·g/(√a + ε)

    Good for sparse gradients: a coordinate that rarely has a gradient keeps a large learning rate.

    Source: Duchi, Hazan & Singer, "Adaptive Subgradient Methods", 2011, in the form of torch.optim.Adagrad.

    Warning: the learning rate never rises again, so long runs with dense gradients stall.
    """

    def init(size: int, dtype: npt.DTypeLike) -> AdagradState:
        return AdagradState(filled(size, dtype, initial_accumulator))

    def update(theta: Array, gradient: Array, state: AdagradState, step: StepInfo, scratch: Array) -> None:
        work = scratch[0, : theta.size]
        add_decay(theta, gradient, weight_decay, work)
        np.multiply(gradient, gradient, out=work)
        np.add(state.accumulator, work, out=state.accumulator)
        np.sqrt(state.accumulator, out=work)
        work += epsilon
        np.divide(gradient, work, out=work)
        work *= step.learning_rate
        theta -= work

    return Optimizer(init, update, scratch_rows=1)
