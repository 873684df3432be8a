"""Follow the regularized leader, proximal, per coordinate."""

from __future__ import annotations

import numpy as np

from paramserver.server.parameters.optimizers.optimizer import Array, Optimizer, State, StepInfo, state_with


def ftrl(l1: float, l2: float, beta: float) -> Optimizer:
    """Return FTRL-proximal, whose L1 term gives exact zeros and so suits sparse linear models.

        σ ← (√(n + g²) − √n)/η
        z ← z + g − σ·θ
        n ← n + g²
        θ ← 0  if |z| ≤ l1,  else  −(z − sign(z)·l1) / ((beta + √n)/η + l2)

    The initial θ may come from an earlier training. Each coordinate keeps its value until its first gradient. z is then
    initialised so that the last formula gives that value:

        z = −θ·(beta/η + l2) − sign(θ)·l1

    Source: McMahan et al., "Ad Click Prediction: a View from the Trenches", 2013, algorithm 1 (α is η), which begins
    with θ = 0.

    Warning: the rate η must be constant, since z sums terms from all updates; scale the gradients instead.
    """

    def update(theta: Array, gradient: Array, state: State, step: StepInfo, scratch: Array) -> None:
        work, root = scratch[0, : theta.size], scratch[1, : theta.size]
        fresh = np.equal(state.square_sum, 0, out=scratch[2].view(np.bool_)[: theta.size])
        has_fresh = fresh.any()
        z, inverse_rate = state.shifted_sum, 1.0 / step.learning_rate
        if has_fresh:
            np.multiply(theta, beta * inverse_rate + l2, out=work)
            np.multiply(np.sign(theta, out=root), l1, out=root)
            work += root
            np.negative(work, out=z, where=fresh)
        np.sqrt(state.square_sum, out=root)
        np.multiply(gradient, gradient, out=work)
        np.add(state.square_sum, work, out=state.square_sum)
        np.sqrt(state.square_sum, out=work)
        np.subtract(work, root, out=root)
        root *= inverse_rate
        root *= theta
        gradient -= root
        z += gradient
        work += beta
        work *= inverse_rate
        work += l2
        # clip(z, −l1, l1) − z is −(z − sign(z)·l1) outside the bounds and exactly zero within them.
        np.clip(z, -l1, l1, out=root)
        root -= z
        if not has_fresh:
            np.divide(root, work, out=theta)
            return
        np.divide(root, work, out=work)
        np.copyto(work, theta, where=np.equal(state.square_sum, 0, out=fresh))
        np.copyto(theta, work)

    # `shifted_sum` is z, the sum of g − σ·θ. `square_sum` is n, the sum of g².
    return Optimizer(state_with(shifted_sum=0, square_sum=0), update, scratch_rows=3)
