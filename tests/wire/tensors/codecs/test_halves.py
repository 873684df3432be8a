"""bf16, compared with an independent rounding for every kind of value, with and without numba."""

from __future__ import annotations

import struct
from fractions import Fraction

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from paramserver.wire.tensors.codecs.bfloat16 import BLOCK, BFloat16
from paramserver.wire.tensors.codecs.codec import Codec
from paramserver.wire.tensors.kernels import AVAILABLE

FLAVOURS = [False, pytest.param(True, marks=pytest.mark.skipif(not AVAILABLE, reason="numba is not installed"))]

SPECIAL = [0x0000_0000, 0x8000_0000, 0x7F80_0000, 0xFF80_0000, 0x7FFF_FFFF, 0xFFFF_FFFF, 0x7F80_0001, 0x7F7F_FFFF]
SPECIAL += [0x0000_0001, 0x0000_8000, 0x0001_8000, 0x3F80_8000, 0x3F81_8000, 0x3F80_7FFF, 0x3F80_8001, 0x7F7F_7FFF]


def coded(codec: Codec, values: np.ndarray) -> np.ndarray:
    out = np.empty(codec.nbytes(values.size), np.uint8)
    codec.encode(values, out, None)  # type: ignore[arg-type]
    return out.view(np.uint16)


def widened(codec: Codec, bits: np.ndarray) -> np.ndarray:
    out = np.empty(bits.size, np.float32)
    codec.decode(bits.data.cast("B"), out)
    return out


def nearest(value: float) -> int:
    """Return the nearest bfloat16 to a finite value, with ties to even, using exact fractions."""

    def exact(bits: int) -> Fraction:
        # Infinity takes the place of the value after the largest one.
        return Fraction(2) ** 128 if bits == 0x7F80 else Fraction(struct.unpack("<f", struct.pack("<I", bits << 16))[0])

    magnitude = struct.unpack("<I", struct.pack("<f", abs(value)))[0]
    below = magnitude >> 16
    distances = [abs(exact(b) - Fraction(abs(value))) for b in (below, below + 1)]
    up = distances[1] < distances[0] or (distances[1] == distances[0] and below % 2 == 1)
    return below + up | (0x8000 if np.signbit(np.float32(value)) else 0)


@pytest.mark.exhaustive
@pytest.mark.parametrize("fast", FLAVOURS)
@given(bits=st.lists(st.integers(0, 2**32 - 1) | st.sampled_from(SPECIAL), min_size=1, max_size=40))
def test_bf16_is_the_nearest_value(fast: bool, bits: list[int]) -> None:
    values = np.array(bits, np.uint32).view(np.float32)
    found = coded(BFloat16(fast), values)
    for value, half in zip(values, found, strict=True):
        if np.isnan(value):
            assert half & 0x7FFF > 0x7F80
        elif np.isinf(value):
            assert half & 0x7FFF == 0x7F80
        else:
            assert half == nearest(float(value))


@pytest.mark.skipif(not AVAILABLE, reason="numba is not installed")
def test_bf16_by_numba_and_by_numpy_have_the_same_bits() -> None:
    rng = np.random.default_rng(1)
    values = rng.integers(0, 2**32, 3 * BLOCK + 17, np.uint32)
    values[: len(SPECIAL)] = SPECIAL
    values = values.view(np.float32)
    np.testing.assert_array_equal(coded(BFloat16(True), values), coded(BFloat16(False), values))


@pytest.mark.parametrize("fast", FLAVOURS)
def test_every_bf16_bit_pattern_survives_a_round_trip(fast: bool) -> None:
    codec = BFloat16(fast)
    every = np.arange(2**16, dtype=np.uint16)
    values = widened(codec, every)
    np.testing.assert_array_equal(values.view(np.uint32), every.astype(np.uint32) << 16)
    quiet = np.isnan(values) * 0x40
    np.testing.assert_array_equal(coded(codec, values), every | quiet.astype(np.uint16))


CODECS = [BFloat16(False), BFloat16()]


@pytest.mark.parametrize("codec", CODECS)
def test_a_payload_may_be_unaligned(codec: Codec) -> None:
    values = np.linspace(-3, 3, 101, dtype=np.float32)
    expected = widened(codec, coded(codec, values))
    out = np.empty(values.size, np.float32)
    payload = memoryview(b"x" + coded(codec, values).tobytes())[1:]
    codec.decode(payload, out)
    np.testing.assert_array_equal(out, expected)
