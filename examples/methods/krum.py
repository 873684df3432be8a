"""Krum, of Blanchard et al., "Machine Learning with Adversaries", 2017. It needs at least five gradients to help."""

import numpy as np


class Krum:
    """Chooses the gradient that is closest to its nearest neighbours. Withstands (n − 3) // 2 hostile ones of n."""

    keeps_one = True

    def aggregate(self, gradients, samples, rng):
        """Return the mean of the gradients with the lowest scores."""
        honest = len(gradients) - max(0, (len(gradients) - 3) // 2)
        exact = gradients.astype(np.float64)
        distances = np.array([np.square(exact - each).sum(axis=1) for each in exact])
        # A score counts honest − 2 neighbours, and the distance of the gradient to itself, which is 0.
        scores = np.sort(distances, axis=1)[:, : honest - 1].sum(axis=1)
        best = np.argsort(scores, kind="stable")[: 1 if self.keeps_one else honest]
        return gradients[np.sort(best)].mean(axis=0)


class MultiKrum(Krum):
    """Leaves out only as many gradients as may be hostile, so it is less noisy."""

    keeps_one = False
