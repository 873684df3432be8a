"""Sends only the signs of a gradient and their mean magnitude; the error is added to the next gradient."""

import numpy as np

#: A float32 holds whole numbers of up to 24 bits exactly.
BITS = 2 ** np.arange(24)


class Sign:
    """Karimireddy et al., "Error Feedback Fixes SignSGD and other Gradient Compression Schemes", 2019."""

    def encode(self, gradient, rng):
        """Return the mean magnitude, followed by one number for every 24 signs."""
        is_positive = np.pad(gradient >= 0, (0, -gradient.size % len(BITS)))
        return np.append(np.abs(gradient).mean(dtype=float), is_positive.reshape(-1, len(BITS)) @ BITS)

    def decode(self, numbers, size, rng):
        """Return a gradient with these signs, whose values all have the mean magnitude."""
        is_positive = (numbers[1:, None] // BITS % 2).ravel()[:size]
        return np.where(is_positive, numbers[0], -numbers[0])
