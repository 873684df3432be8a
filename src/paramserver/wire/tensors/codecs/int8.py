"""int8 with stochastic rounding: one byte per value, without bias.

Every bucket of 1024 values has a scale, its largest magnitude. A value becomes one of the 255 levels k · scale / 127,
the one below or above it. The choice is random, and unbiased: its mean is the value. The random bits depend on seed,
shard, step and index only, so a gradient that is computed again gives the same bytes.

Encoding of n values: ⌈n/1024⌉ scales as float32, then n levels as int8.

Source: QSGD (Alistarh et al., "QSGD: Communication-Efficient SGD via Gradient Quantization and Encoding", 2017, section
3), with buckets and the largest magnitude for the norm as in its experiments, and without its entropy code.

Warning: the error of a value is up to scale / 127, so a bucket with one large value blurs its small ones. The variance
that this adds to the gradient does not shrink as training converges at a fixed learning rate. If a scale is below 2⁻¹¹²
(2e-34), its levels are subnormal numbers and lose precision.
"""

from __future__ import annotations

import math

import numpy as np

from paramserver.wire.errors import TensorError
from paramserver.wire.tensors.codecs.codec import Origin
from paramserver.wire.tensors.layout import Array

#: Number of values that share a scale; a divisor of `layout.GRID`.
BUCKET = 1024

MAX_LEVEL = 127

#: Number of values that are encoded together, so that they stay in the cache; a multiple of `BUCKET`.
_BLOCK = 32 * BUCKET

#: A bit in the key that separates this random stream from that of the batch order.
_KEY = 1 << 63


class Int8:
    """One byte per value, and a scale per bucket."""

    block = BUCKET

    def nbytes(self, count: int) -> int:
        """Return the encoded length of `count` values."""
        return 4 * math.ceil(count / BUCKET) + count

    def encode(self, values: Array, out: Array, origin: Origin) -> bool:
        """Write scales and levels; return whether all scales are finite."""
        buckets = math.ceil(values.size / BUCKET)
        return quantize(
            values, out[: 4 * buckets].view("<f4"), out[4 * buckets :].view(np.int8), origin, BUCKET, MAX_LEVEL
        )

    def decode(self, payload: memoryview, out: Array) -> bool:
        """Write level · scale / 127; return whether all values are finite."""
        buckets = math.ceil(out.size / BUCKET)
        scales = np.frombuffer(payload[: 4 * buckets], "<f4")
        return dequantize(scales, np.frombuffer(payload[4 * buckets :], np.int8), out, BUCKET, MAX_LEVEL)


def quantize(values: Array, scales: Array, levels: Array, origin: Origin, bucket: int, max_level: int) -> bool:
    """Write each bucket's scale, and each value's level within ±`max_level`; return whether all are finite."""
    draws = uniform(origin, values.size)
    for start in range(0, values.size, _BLOCK):
        block = values[start : start + _BLOCK]
        starts = np.arange(0, block.size, bucket)
        largest = np.maximum.reduceat(np.abs(block), starts)
        scales[start // bucket :][: largest.size] = largest
        largest[largest == 0] = 1
        # Divide first: the quotient is at most 1 for every scale.
        with np.errstate(invalid="ignore"):
            ratio = block / np.repeat(largest, bucket)[: block.size] * np.float32(max_level)
            below = np.floor(ratio)
            rounds_up = draws[start : start + _BLOCK] < ratio - below
            below += rounds_up
            np.copyto(levels[start : start + _BLOCK], below, casting="unsafe")
    return bool(np.isfinite(scales).all())


def dequantize(scales: Array, levels: Array, out: Array, bucket: int, max_level: int) -> bool:
    """Write the values that `quantize` has rounded to; return whether all are finite.

    Raises:
        TensorError: if a scale or a level is out of range.
    """
    if not (scales >= 0).all():
        raise TensorError(f"a scale is {scales[~(scales >= 0)][0]}; it must be 0 or more")
    if levels.min() < -max_level:
        raise TensorError(f"a level is {levels.min()}; allowed are {-max_level} to {max_level}")
    step = scales / np.float32(max_level)
    whole = out.size - out.size % bucket
    rows = out[:whole].reshape(-1, bucket)
    with np.errstate(over="ignore", invalid="ignore"):
        np.multiply(levels[:whole].reshape(rows.shape), step[: len(rows), None], out=rows)
        np.multiply(levels[whole:], step[-1], out=out[whole:])
        return bool(np.isfinite(step * np.float32(max_level)).all())


def uniform(origin: Origin, count: int) -> Array:
    """Return numbers from [0, 1): float32, multiples of 2⁻²⁴, shape (count,).

    Element i of the flat vector takes the upper 24 bits of one half of word ⌊i/2⌋: the lower half if i is even, else
    the upper half. The words come from Philox4x64-10 with the key
    (seed · 2³² + (shards − 1) · 2¹⁶ + shard, 2⁶³ + step).
    """
    key = np.array(
        [(origin.seed << 32) | (origin.shards - 1) << 16 | origin.shard, _KEY | origin.step], dtype=np.uint64
    )
    # A counter gives four words, which are eight numbers.
    philox = np.random.Philox(key=key, counter=np.array([origin.offset // 8, 0, 0, 0], dtype=np.uint64))
    words = philox.random_raw(math.ceil(count / 2)).astype("<u8", copy=False).view("<u4")[:count]
    np.right_shift(words, 8, out=words)
    numbers: Array = np.multiply(words, np.float32(2.0**-24), dtype=np.float32)
    return numbers
