"""int4: its bytes, the bound of its error, and no bias."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.wire.errors import TensorError
from paramserver.wire.tensors.codecs import Origin, round_in_place
from paramserver.wire.tensors.codecs.int4 import Int4
from paramserver.wire.tensors.layout import GRID

Array = np.ndarray[Any, Any]


def rounded(values: Array, step: int = 0, offset: int = 0) -> Array:
    found = values.copy()
    assert round_in_place(Int4(), found, Origin(1, 2, step, offset))
    return found


def test_the_bytes_are_those_of_the_specification() -> None:
    values, out = np.array([14, -14, 0, -2, 4], np.float32), np.empty(Int4().nbytes(5), np.uint8)
    assert Int4().encode(values, out, Origin(0, 0, 0, 0))
    assert out.tobytes() == np.float32(14).tobytes() + bytes([0x97, 0xF0, 0x02])
    np.testing.assert_array_equal(rounded(values), values)


def test_a_value_rounds_to_a_neighbouring_level_however_the_vector_is_split() -> None:
    rng = np.random.default_rng(0)
    values = (rng.normal(size=(300, 256)) * 10.0 ** rng.integers(-9, 9, (300, 1))).astype(np.float32)
    found = rounded(values.ravel())
    unit = np.abs(values).max(axis=1, keepdims=True) / 7
    levels = found.reshape(values.shape) / unit
    np.testing.assert_allclose(levels, np.rint(levels), atol=1e-5)
    assert np.abs(levels - values / unit).max() <= 1 + 1e-5
    np.testing.assert_array_equal(rounded(values.ravel()[GRID + 256 :], offset=GRID + 256), found[GRID + 256 :])


def test_stochastic_rounding_is_unbiased() -> None:
    values, draws = np.array([1.0, 0.3, -0.3, 0.5 / 7, -0.01, 0.0, -1.0], np.float32), 1000
    mean = np.mean([rounded(values, step) for step in range(draws)], axis=0)
    # The deviation of each draw is at most half a level, so this is five standard errors.
    np.testing.assert_allclose(mean, values, atol=5 * 0.5 / 7 / draws**0.5)


def test_the_unused_level_is_refused() -> None:
    with pytest.raises(TensorError, match="a level is -8"):
        Int4().decode(memoryview(np.float32(1).tobytes() + b"\x81"), np.empty(2, np.float32))
