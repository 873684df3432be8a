"""Stochastic gradient descent with momentum."""

from __future__ import annotations

import numpy as np

from paramserver.server.parameters.optimizers.optimizer import Array, Optimizer, State, StepInfo, add_decay, state_with


def sgd(momentum: float, nesterov: bool, weight_decay: float) -> Optimizer:
    """Return stochastic gradient descent, with momentum, Nesterov's look-ahead and L2 weight decay.

        g ← g + weight_decay·θ
        v ← momentum·v + g
        θ ← θ − η·v          or, with Nesterov,  θ ← θ − η·(g + momentum·v)

    The velocity does not include the learning rate, so a schedule acts at once. The decay is coupled: it is
    part of the momentum.

    Source: Sutskever et al., "On the importance of initialization and momentum in deep learning", 2013, in
    the form that torch.optim.SGD uses (dampening 0).

    Warning: all parameters share one rate, so features of different scales need `standardize` or another optimizer.
    In async mode, delays act like additional momentum: use less momentum or a smaller rate.
    """

    def update(theta: Array, gradient: Array, state: State, step: StepInfo, scratch: Array) -> None:
        work, direction = scratch[0, : theta.size], gradient
        add_decay(theta, gradient, weight_decay, work)
        if momentum:
            direction = state.velocity
            direction *= momentum
            direction += gradient
        if nesterov:
            gradient += np.multiply(state.velocity, momentum, out=work)
            direction = gradient
        theta -= np.multiply(direction, step.learning_rate, out=gradient)

    return Optimizer(state_with(velocity=0) if momentum else state_with(), update, scratch_rows=1)
