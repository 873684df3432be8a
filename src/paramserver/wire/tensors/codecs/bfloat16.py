"""bfloat16: the upper half of a float32, with its range and 8 bits of precision.

Rounding is to nearest, ties to even. NaN stays NaN (quiet, with its sign) and infinity stays infinity; finite values of
2¹²⁸ − 2¹¹⁹ (about 3.3962e38) or more become infinite. With the extra `fast`, numba kernels are used. They give the same
bits as the numpy code, which works in blocks that fit in the cache.

Source: the format is that of Wang and Kanwar, "BFloat16: The secret to high performance on Cloud TPUs", 2019.

Warning: with `wire.pull`, a worker does not see changes of θ that are too small for 8 bits until they add up.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from paramserver.wire.tensors.codecs.codec import Origin
from paramserver.wire.tensors.kernels import AVAILABLE, compiled
from paramserver.wire.tensors.layout import Array

#: Values per block in the numpy code. Two blocks of 4-byte values fit in an L2 cache.
BLOCK = 1 << 15

#: Bit pattern of infinity without the sign; larger patterns are NaNs.
INFINITY = 0x7F80


class Kernels(NamedTuple):
    """Functions on arrays of bits: uint16, or uint32 for float32."""

    #: (bits, out): write the rounded upper halves; return the largest without its sign.
    round: Callable[[Array, Array], Any]
    #: (halves, out): write the values, as bits; return the largest half without its sign.
    widen: Callable[[Array, Array], Any]


class BFloat16:
    """Two bytes per value. `fast` selects numba's kernels, and compiles them now."""

    block = 1

    def __init__(self, fast: bool = AVAILABLE) -> None:
        self._kernels = _compiled() if fast else _NUMPY

    def nbytes(self, count: int) -> int:
        """Return the encoded length of `count` values."""
        return 2 * count

    def encode(self, values: Array, out: Array, _origin: Origin | None = None) -> bool:
        """Write the upper halves of the rounded values; return whether all are finite."""
        return bool(self._kernels.round(values.view(np.uint32), out.view(np.uint16)) < INFINITY)

    def decode(self, payload: memoryview, out: Array) -> bool:
        """Decode the values; return whether all are finite."""
        return bool(self._kernels.widen(_aligned(payload), out.view(np.uint32)) < INFINITY)


def _aligned(payload: memoryview) -> Array:
    # Copy the payload if it is misaligned, since the kernels need aligned arrays.
    bits = np.frombuffer(payload, "<u2")
    return bits if bits.flags.aligned else bits.copy()


def _round_in_blocks(bits: Array, out: Array) -> int:
    scratch = np.empty(min(BLOCK, bits.size), np.uint32)
    for start in range(0, bits.size, BLOCK):
        block = bits[start : start + BLOCK]
        rounded = scratch[: block.size]
        target = out[start : start + BLOCK]
        # Round to nearest, ties to even: add 0x7FFF, and 1 more if the last bit that remains is odd.
        np.right_shift(block, 16, out=rounded)
        np.bitwise_and(rounded, 1, out=rounded)
        np.add(rounded, block, out=rounded)
        np.add(rounded, 0x7FFF, out=rounded)
        np.copyto(target, rounded.view(np.uint16)[1::2])
        nan = np.isnan(block.view(np.float32))
        if nan.any():
            target[nan] = (block[nan] >> 16) | 0x40
    return _largest(out)


def _widen(bits: Array, out: Array) -> int:
    np.left_shift(bits, np.uint32(16), out=out)
    return _largest(bits)


def _largest(bits: Array) -> int:
    return int((bits & np.uint16(0x7FFF)).max(initial=0))


_NUMPY = Kernels(_round_in_blocks, _widen)


@lru_cache
def _compiled() -> Kernels:
    import numba  # an extra, and slow to import

    u32 = np.uint32

    # numba adds 32-bit numbers as 64-bit ones. Converting back each time lets more fit in a register.
    def round_bits(bits: Array, out: Array) -> Any:
        largest: Any = u32(0)
        for i in range(bits.size):
            value = bits[i]
            upper = u32(value >> u32(16))
            rounded = u32(u32(u32(value + u32(0x7FFF)) + u32(upper & u32(1))) >> u32(16))
            if u32(value & u32(0x7FFF_FFFF)) > u32(INFINITY << 16):
                rounded = u32(upper | u32(0x40))
            out[i] = rounded
            largest = max(largest, u32(rounded & u32(0x7FFF)))
        return largest

    def widen(bits: Array, out: Array) -> Any:
        largest: Any = u32(0)
        for i in range(bits.size):
            value = u32(bits[i])
            out[i] = u32(value << u32(16))
            largest = max(largest, u32(value & u32(0x7FFF)))
        return largest

    def vector(element_type: Any, readonly: bool = False) -> Any:
        # A kernel for read-only arrays accepts writeable ones too.
        return numba.types.Array(element_type, 1, "C", readonly=readonly)

    half = numba.uint16
    word = numba.uint32
    return Kernels(
        compiled(round_bits, vector(word, readonly=True), vector(half)),
        compiled(widen, vector(half, readonly=True), vector(word)),
    )
