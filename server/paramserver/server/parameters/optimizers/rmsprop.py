"""RMSprop."""

from __future__ import annotations

import numpy as np

from paramserver.server.parameters.optimizers.adam import moving_average
from paramserver.server.parameters.optimizers.optimizer import Array, Optimizer, State, StepInfo, add_decay, state_with


def rmsprop(rho: float, epsilon: float, momentum: float, weight_decay: float) -> Optimizer:
    """Return RMSprop, which divides the gradient by a moving root mean square of itself.

        g ← g + weight_decay·θ
        s ← ρ·s + (1 − ρ)·g²
        u ← momentum·u + g/(√s + ε)
        θ ← θ − η·u

    Source: Tieleman & Hinton, "Lecture 6.5", 2012, in the form of torch.optim.RMSprop (not centered).

    Warning: s starts at zero without bias correction, so the first steps are up to 1/√(1 − ρ)
    times η.
    """

    def update(theta: Array, gradient: Array, state: State, step: StepInfo, scratch: Array) -> None:
        work = scratch[0, : theta.size]
        add_decay(theta, gradient, weight_decay, work)
        np.multiply(gradient, gradient, out=work)
        moving_average(state.square, work, rho)
        np.sqrt(state.square, out=work)
        work += epsilon
        np.divide(gradient, work, out=work)
        if momentum:
            np.multiply(state.velocity, momentum, out=state.velocity)
            np.add(state.velocity, work, out=state.velocity)
            np.multiply(state.velocity, step.learning_rate, out=work)
        else:
            work *= step.learning_rate
        theta -= work

    init = state_with(square=0, velocity=0) if momentum else state_with(square=0)
    return Optimizer(init, update, scratch_rows=1)
