"""The mean of the gradients, after each has been scaled down to a maximum norm."""

import numpy as np


class ClippedMean:
    """Sun et al., "Can You Really Backdoor Federated Learning?", 2019. A short hostile gradient counts in full."""

    max_norm = 1.0

    def aggregate(self, gradients, samples, rng):
        """Return the mean of the clipped gradients, weighted by their numbers of examples."""
        norms = np.linalg.norm(gradients.astype(np.float64), axis=1, keepdims=True)
        return np.average(gradients / np.maximum(1, norms / self.max_norm), axis=0, weights=samples)
