"""Sends the largest numbers of a gradient; the others are added to the next gradient."""

import numpy as np


class TopK:
    """Aji and Heafield, "Sparse Communication for Distributed Gradient Descent", 2017. It works best with SGD."""

    share = 0.01

    def encode(self, gradient, rng):
        """Return the largest numbers, followed by their positions."""
        count = max(1, int(self.share * gradient.size))
        positions = np.argpartition(np.abs(gradient), -count)[-count:].astype(np.int32)
        # Send the bits of the positions: converting them to float32 would round the large ones.
        return np.concatenate([gradient[positions], positions.view(np.float32)])

    def decode(self, numbers, size, rng):
        """Return a gradient with these numbers, and zeros elsewhere."""
        values, positions = np.split(numbers, 2)
        gradient = np.zeros(size)
        gradient[positions.view(np.int32)] = values
        return gradient
