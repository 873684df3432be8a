"""Like Adam, but the mean squared gradient changes slowly, so rare large gradients are not forgotten."""

import numpy as np


class Yogi:
    """Zaheer et al., "Adaptive Methods for Nonconvex Optimization", 2018, algorithm 2, with Adam's bias correction."""

    state = ("mean", "square")
    beta1, beta2, epsilon = 0.9, 0.999, 1e-3

    def update(self, theta, gradient, state, step, rng):
        """Return the new parameters. Try a learning rate of 0.01."""
        state["mean"] += (1 - self.beta1) * (gradient - state["mean"])
        state["square"] += (1 - self.beta2) * np.sign(gradient**2 - state["square"]) * gradient**2
        mean = state["mean"] / (1 - self.beta1**step.number)
        square = state["square"] / (1 - self.beta2**step.number)
        return theta - step.learning_rate * mean / (np.sqrt(square) + self.epsilon)
