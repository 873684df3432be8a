"""SGD with momentum for very large batches: the step of each tensor is proportional to its norm."""

from numpy.linalg import norm


class Lars:
    """You, Gitman and Ginsburg, "Large Batch Training of Convolutional Networks", 2017, algorithm 1."""

    state = ("velocity",)
    momentum, nesterov, weight_decay, trust_coefficient = 0.9, False, 0.0, 0.001

    def update(self, theta, gradient, state, step, rng):
        """Return the new parameters. Try a learning rate of 1."""
        change = gradient + self.weight_decay * theta
        for tensor in step.tensors:
            size, length = norm(theta[tensor]), norm(change[tensor])
            # A tensor of zeros must be able to move.
            change[tensor] *= step.learning_rate * self.trust_coefficient * (size / length if size and length else 1)
        state["velocity"] = self.momentum * state["velocity"] + change
        return theta - (change + self.momentum * state["velocity"] if self.nesterov else state["velocity"])
