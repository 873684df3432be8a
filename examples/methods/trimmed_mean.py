"""The mean of each coordinate without its smallest and largest values."""

import numpy as np


class TrimmedMean:
    """Yin et al., "Byzantine-Robust Distributed Learning", 2018. Withstands this `share` of hostile gradients."""

    share = 0.3

    def aggregate(self, gradients, samples, rng):
        """Return the mean without `share` of the values at each end; `share` must be below one half."""
        trim = int(self.share * len(gradients))
        return np.sort(gradients, axis=0)[trim : len(gradients) - trim].mean(axis=0)
