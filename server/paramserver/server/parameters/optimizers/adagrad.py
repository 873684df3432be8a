"""Adagrad."""

from __future__ import annotations

import numpy as np

from paramserver.server.parameters.optimizers.optimizer import Array, Optimizer, State, StepInfo, add_decay, state_with


def adagrad(epsilon: float, initial_accumulator: float, weight_decay: float) -> Optimizer:
    """Return Adagrad, which lowers the learning rate of each coordinate as its gradients add up.

        g ← g + weight_decay·θ
        a ← a + g²
        θ ← θ − η·g/(√a + ε)

    Good for sparse gradients: a coordinate that rarely has a gradient keeps a large learning rate.

    Source: Duchi, Hazan & Singer, "Adaptive Subgradient Methods", 2011, in the form of torch.optim.Adagrad.

    Warning: the learning rate never rises again, so long runs with dense gradients stall.
    """

    def update(theta: Array, gradient: Array, state: State, step: StepInfo, scratch: Array) -> None:
        work = scratch[0, : theta.size]
        add_decay(theta, gradient, weight_decay, work)
        np.multiply(gradient, gradient, out=work)
        np.add(state.accumulator, work, out=state.accumulator)
        np.sqrt(state.accumulator, out=work)
        work += epsilon
        np.divide(gradient, work, out=work)
        work *= step.learning_rate
        theta -= work

    return Optimizer(state_with(accumulator=initial_accumulator), update, scratch_rows=1)
