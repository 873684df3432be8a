"""Follow the regularized leader, proximal, per coordinate."""

from __future__ import annotations

import numpy as np

from paramserver.server.parameters.optimizers.optimizer import Array, Optimizer, State, StepInfo, state_with


def ftrl(l1: float, l2: float, beta: float) -> Optimizer:
    """Return FTRL-proximal, whose L1 term gives real zeros: for sparse linear models.

        σ ← (√(n + g²) − √n)/η
        z ← z + g − σ·θ
        n ← n + g²
        θ ← 0  if |z| ≤ l1,  else  −(z − sign(z)·l1) / ((beta + √n)/η + l2)

    The first θ can be that of an earlier training. It stays as it is until its first gradient, and z then begins as the
    value from which the last line computes this θ:

        z = −θ·(beta/η + l2) − sign(θ)·l1

    Source: McMahan et al., "Ad Click Prediction: a View from the Trenches", 2013, algorithm 1 (α is η), which begins
    with θ = 0.

    Warning: the rate η must be the same in all updates, since z has terms of all of them; scale the gradients instead.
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
        # z clipped to ±l1 less z is −(z − sign(z)·l1) outside the bounds and exactly zero within them.
        np.clip(z, -l1, l1, out=root)
        root -= z
        if not has_fresh:
            np.divide(root, work, out=theta)
            return
        np.divide(root, work, out=work)
        np.copyto(work, theta, where=np.equal(state.square_sum, 0, out=fresh))
        np.copyto(theta, work)

    # z, the sum of the gradients, each minus σ·θ, and n, the sum of their squares.
    return Optimizer(state_with(shifted_sum=0, square_sum=0), update, scratch_rows=3)
