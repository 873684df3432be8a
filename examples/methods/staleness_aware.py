"""Gradient descent whose steps are shorter the older the gradient is."""


class StalenessAware:
    """The factor 1 / (1 + delay)^power of Xie et al., "Asynchronous Federated Optimization", 2019."""

    power = 0.5

    def update(self, theta, gradient, state, step, rng):
        """Return the new parameters. `step.delay` counts the whole steps that the oldest gradient has missed."""
        return theta - step.learning_rate / (1 + step.delay) ** self.power * gradient
