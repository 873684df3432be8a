"""Two bytes per value, rounded to nearest, ties to even.

`bf16` is the upper half of a float32, with its range and 8 bits of precision (Wang and Kanwar, "BFloat16: The secret to
high performance on Cloud TPUs", 2019). `fp16` has 11 bits of precision, from 6e-5 to 65504 (IEEE 754-2008, binary16).

Warning: there is no loss scaling. A push, which is a sum over a batch, may exceed the range of `fp16`. With
`wire.pull`, a worker does not see small changes of θ until they add up.
"""

from __future__ import annotations

import numpy as np
from ml_dtypes import bfloat16

from paramserver.wire.codecs.codec import Origin
from paramserver.wire.layout import Array


class HalfPrecision:
    """The codec `bf16` or `fp16`."""

    block = 1

    def __init__(self, name: str) -> None:

        self._dtype = np.dtype(bfloat16 if name == "bf16" else np.float16)
        #: Larger bit patterns without the sign are NaN.
        self._infinity = np.array(np.inf, self._dtype).view(np.uint16)

    def nbytes(self, count: int) -> int:
        """Return the encoded length of `count` values."""
        return 2 * count

    @np.errstate(all="ignore")
    def encode(self, values: Array, out: Array, _origin: Origin | None = None) -> bool:
        """Write the rounded values; return whether all are finite."""
        np.copyto(out.view(self._dtype), values, casting="unsafe")
        return self._is_finite(out)

    @np.errstate(all="ignore")
    def decode(self, payload: memoryview, out: Array) -> bool:
        """Decode the values; return whether all are finite."""
        halves = np.frombuffer(payload, self._dtype)
        np.copyto(out, halves)
        return self._is_finite(halves)

    def _is_finite(self, halves: Array) -> bool:
        return bool((halves.view(np.uint16) & 0x7FFF).max(initial=0) < self._infinity)
