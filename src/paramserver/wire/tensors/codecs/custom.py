"""Encodes gradients with a user's compressor, see `paramserver.wire.job.methods`."""

from __future__ import annotations

import numpy as np

from paramserver.wire.errors import ModelError, NotFinite
from paramserver.wire.job.methods import Compressor, checked_result, generator, method_errors
from paramserver.wire.tensors.codecs.codec import Origin
from paramserver.wire.tensors.layout import Array, Layout, is_finite

#: The square of a larger value overflows in float32.
_OVERFLOW_THRESHOLD = 1e19


class CustomCompressor:
    """Encodes and decodes the whole flat vector of a layout.

    Both ends get the same random numbers, so randomly chosen positions need not be sent.
    """

    def __init__(self, layout: Layout, method: Compressor, name: str) -> None:
        self._name = name
        self._method = method
        self._count = layout.size
        #: Number of elements of the encoded vector.
        self.size = self._encoded(np.zeros(layout.size, np.float32), Origin(0, 0, 0, 0)).size
        if not 0 < self.size <= max(1, layout.size):
            raise ModelError(f"{name}.encode returned {self.size} numbers; allowed are 1 to {layout.size}")

    def encode(self, flat: Array, origin: Origin) -> Array:
        """Return the encoded vector."""
        coded = self._encoded(flat.copy(), origin)
        _check_overflow(flat, coded, f"{self._name}.encode")
        return checked_result(coded, (self.size,), coded.dtype, f"{self._name}.encode")

    def decode(self, coded: Array, out: Array, origin: Origin) -> None:
        """Decode a vector to `out`."""
        method_name = f"{self._name}.decode"
        with method_errors(method_name):
            decoded = np.asarray(self._method.decode(coded, self._count, _generator(origin)), out.dtype)
        _check_overflow(coded, decoded, method_name)
        out[:] = checked_result(decoded, out.shape, out.dtype, method_name)

    def _encoded(self, flat: Array, origin: Origin) -> Array:
        with method_errors(f"{self._name}.encode"):
            return np.asarray(self._method.encode(flat, _generator(origin)), np.float32).reshape(-1)


def _check_overflow(argument: Array, result: Array, method_name: str) -> None:
    """Report an overflow as a divergence of the training, which is not a fault of the method."""
    if not is_finite(result) and (largest := np.abs(argument).max()) > _OVERFLOW_THRESHOLD:
        raise NotFinite(f"{method_name} overflowed on a value of {largest:.3g}")


def _generator(origin: Origin) -> np.random.Generator:
    return generator(origin.seed, origin.shard, origin.step)
