"""Adam and AdamW."""

from __future__ import annotations

import math

import numpy as np

from paramserver.server.parameters.optimizers.optimizer import Array, Optimizer, State, StepInfo, add_decay, state_with


def moving_average(average: Array, value: Array, beta: float) -> None:
    """Replace `average` by `beta·average + (1 − beta)·value`; `value` is overwritten."""
    value *= 1.0 - beta
    average *= beta
    average += value


def bias_correction(step: StepInfo, beta1: float, beta2: float, epsilon: float) -> tuple[float, float]:
    """Return η and ε such that `η·m / (√v + ε)` is the bias-corrected update (Kingma & Ba, end of section 2)."""
    root = math.sqrt(1.0 - beta2**step.number)
    return step.learning_rate * root / (1.0 - beta1**step.number), epsilon * root


def adam(beta1: float, beta2: float, epsilon: float, weight_decay: float, decoupled: bool) -> Optimizer:
    """Return Adam, or AdamW if the weight decay is `decoupled` from the gradient.

        g ← g + weight_decay·θ                      Adam
        m ← β₁·m + (1 − β₁)·g
        v ← β₂·v + (1 − β₂)·g²
        θ ← (1 − η·weight_decay)·θ                  AdamW
        θ ← θ − η·m̂ / (√v̂ + ε)                      m̂ = m/(1 − β₁ᵗ),  v̂ = v/(1 − β₂ᵗ)

    Source: Kingma & Ba, "Adam", 2015, algorithm 1; Loshchilov & Hutter, "Decoupled Weight Decay
    Regularization", 2019, algorithm 2, with η in front of the decay as in torch.optim.AdamW.

    Warning: v forgets rare large gradients, so Adam can fail to converge even on convex problems
    (Reddi et al., 2018).
    """

    def update(theta: Array, gradient: Array, state: State, step: StepInfo, scratch: Array) -> None:
        work = scratch[0, : theta.size]
        if not decoupled:
            add_decay(theta, gradient, weight_decay, work)
        np.multiply(gradient, gradient, out=work)
        moving_average(state.square, work, beta2)
        moving_average(state.mean, gradient, beta1)
        rate, corrected_epsilon = bias_correction(step, beta1, beta2, epsilon)
        np.sqrt(state.square, out=work)
        work += corrected_epsilon
        np.divide(state.mean, work, out=work)
        work *= rate
        if weight_decay and decoupled:
            theta *= 1.0 - step.learning_rate * weight_decay
        theta -= work

    # m and v, the moving averages of the gradient and of its square.
    return Optimizer(state_with(mean=0, square=0), update, scratch_rows=1)
