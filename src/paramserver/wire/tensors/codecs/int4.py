"""int4 with stochastic rounding: half a byte per value, without bias.

It works as `int8` does, with buckets of 256 values and the 15 levels k · scale / 7.

Encoding of n values: ⌈n/256⌉ scales as float32, then ⌈n/2⌉ bytes with two levels each in two's complement, the earlier
one in the lower four bits. If n is odd, the last four bits are 0.

Warning: the error of a value is up to scale / 7. The warnings for `int8` apply even more strongly.
"""

from __future__ import annotations

import math

import numpy as np

from paramserver.wire.tensors.codecs.codec import Origin
from paramserver.wire.tensors.codecs.int8 import dequantize, quantize
from paramserver.wire.tensors.layout import Array

#: Number of values that share a scale; a divisor of `layout.GRID`.
BUCKET = 256

MAX_LEVEL = 7


class Int4:
    """Half a byte per value, and a scale per bucket."""

    block = BUCKET

    def nbytes(self, count: int) -> int:
        """Return the encoded length of `count` values."""
        return _scale_bytes(count) + math.ceil(count / 2)

    def encode(self, values: Array, out: Array, origin: Origin) -> bool:
        """Write scales and levels; return whether all scales are finite."""
        scales, pairs = np.split(out, [_scale_bytes(values.size)])
        levels = np.zeros(2 * pairs.size, np.uint8)
        is_finite = quantize(values, scales.view("<f4"), levels.view(np.int8)[: values.size], origin, BUCKET, MAX_LEVEL)
        np.bitwise_or(levels[::2] & 0xF, levels[1::2] << 4, out=pairs)
        return is_finite

    def decode(self, payload: memoryview, out: Array) -> bool:
        """Write level · scale / 7; return whether all values are finite."""
        scales = np.frombuffer(payload[: _scale_bytes(out.size)], "<f4")
        pairs = np.frombuffer(payload[scales.nbytes :], np.int8)
        levels = np.empty(2 * pairs.size, np.int8)
        # Shifting a signed number to the right extends its sign.
        levels[::2] = (pairs << 4) >> 4
        levels[1::2] = pairs >> 4
        return dequantize(scales, levels[: out.size], out, BUCKET, MAX_LEVEL)


def _scale_bytes(count: int) -> int:
    return 4 * math.ceil(count / BUCKET)
