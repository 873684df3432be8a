"""float16, IEEE 754 binary16: 11 bits of precision from 6e-5 to 65504, fewer below, and infinity above.

Rounding is to nearest, ties to even. A finite value of 65520 or more becomes infinite, and one below 3e-8 becomes 0.

Source: IEEE Standard for Floating-Point Arithmetic, 754-2008, section 3.6.

Warning: the range is narrow and there is no loss scaling. A push, which is a sum over a batch, may exceed it.
"""

from __future__ import annotations

import numpy as np

from paramserver.wire.tensors.codecs.codec import Origin
from paramserver.wire.tensors.layout import Array, is_finite

#: Bit pattern of infinity without the sign; larger patterns are NaNs.
INFINITY = 0x7C00


class Float16:
    """Two bytes per value."""

    block = 1

    def nbytes(self, count: int) -> int:
        """Return the encoded length of `count` values."""
        return 2 * count

    def encode(self, values: Array, out: Array, _origin: Origin | None = None) -> bool:
        """Write the rounded values; return whether all are finite."""
        with np.errstate(over="ignore", under="ignore"):
            np.copyto(out.view("<f2"), values, casting="unsafe")
        return bool((out.view("<u2") & np.uint16(0x7FFF)).max(initial=0) < INFINITY)

    def decode(self, payload: memoryview, out: Array) -> bool:
        """Decode the values; return whether all are finite."""
        np.copyto(out, np.frombuffer(payload, "<f2"))
        return is_finite(out)
