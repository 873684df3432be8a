"""AdamW for very large batches: the step of each tensor is proportional to its norm."""

import numpy as np


class Lamb:
    """You et al., "Large Batch Optimization for Deep Learning: Training BERT in 76 minutes", 2020, algorithm 2."""

    state = ("mean", "square")
    beta1, beta2, epsilon, weight_decay = 0.9, 0.999, 1e-6, 0.0

    def update(self, theta, gradient, state, step, rng):
        """Return the new parameters. Try a learning rate of 0.003."""
        state["mean"] += (1 - self.beta1) * (gradient - state["mean"])
        state["square"] += (1 - self.beta2) * (gradient**2 - state["square"])
        mean = state["mean"] / (1 - self.beta1**step.number)
        square = state["square"] / (1 - self.beta2**step.number)
        change = mean / (np.sqrt(square) + self.epsilon) + self.weight_decay * theta
        for tensor in step.tensors:
            size, length = np.linalg.norm(theta[tensor]), np.linalg.norm(change[tensor])
            # A tensor of zeros must be able to move.
            change[tensor] *= size / length if size and length else 1
        return theta - step.learning_rate * change
