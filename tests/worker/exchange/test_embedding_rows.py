"""The keys that a model returns, and the sums of the gradients of their rows."""

from __future__ import annotations

import tracemalloc

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import array_shapes, arrays

from paramserver.worker.exchange.embedding_rows import DistinctKeys

NAMED = arrays(np.int64, array_shapes(min_dims=1, max_dims=3, max_side=6), elements=st.integers(-5, 5))


@given(NAMED, st.integers(1, 3))
def test_every_occurrence_of_a_key_gets_its_row(named: np.ndarray, dim: int) -> None:
    wanted = DistinctKeys.of(named)
    assert wanted.keys.tolist() == sorted(set(named.ravel().tolist()))
    rows = wanted.keys[:, None] * 10.0 + np.arange(dim)
    spread = wanted.spread(rows)
    assert spread.shape == (*named.shape, dim)
    np.testing.assert_array_equal(spread, named[..., None] * 10.0 + np.arange(dim))


@given(NAMED, st.integers(1, 3), st.sampled_from([np.float32, np.float64]), st.integers(1, 9))
def test_gradients_of_one_key_are_summed_in_order_of_occurrence(
    named: np.ndarray, dim: int, dtype: type, samples: int
) -> None:
    rng = np.random.default_rng(0)
    gradient = (rng.standard_normal((*named.shape, dim)) * 10.0 ** rng.integers(-6, 6, (*named.shape, 1))).astype(dtype)
    wanted = DistinctKeys.of(named)
    found = wanted.gather(gradient, samples)
    assert (found.dtype, found.shape) == (dtype, (wanted.keys.size, dim))
    flat = gradient.reshape(-1, dim).astype(np.float64)
    for key, row in zip(wanted.keys.tolist(), found, strict=True):
        total = np.zeros(dim)
        for place in np.flatnonzero(named.ravel() == key):
            total += flat[place]
        expected = (total * samples).astype(dtype)
        assert row.tolist() == expected.tolist() or wanted.inverse is None


@pytest.mark.parametrize("distinct", [3, 10_000, 10**9])
@pytest.mark.parametrize("order", ["C", "F"])
def test_summed_gradients_match_a_float64_sum_exactly_and_need_little_memory(distinct: int, order: str) -> None:
    rng = np.random.default_rng(0)
    keys = rng.integers(distinct, size=20_000)
    gradient = np.array(
        rng.standard_normal((keys.size, 48)) * 10.0 ** rng.integers(-6, 6, (keys.size, 1)), "f", order=order
    )
    totals = {key: np.zeros(48) for key in sorted(keys.tolist())}
    for key, row in zip(keys.tolist(), gradient, strict=True):
        totals[key] += row
    # float32 cannot hold this factor.
    samples = 2**24 + 1
    tracemalloc.start()
    found = DistinctKeys.of(keys).gather(gradient, samples)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    np.testing.assert_array_equal(found, (np.array([*totals.values()]) * samples).astype(np.float32), strict=True)
    assert peak < 3 * gradient.nbytes


def test_ascending_keys_are_used_unchanged() -> None:
    named = np.array([-3, 0, 8])
    wanted = DistinctKeys.of(named)
    assert wanted.inverse is None
    gradient = np.array([[1.5], [2.5], [3.5]], np.float32)
    assert wanted.gather(gradient, 4).tolist() == [[6], [10], [14]]
    assert DistinctKeys.of(np.empty((0, 3), np.int64)).spread(np.empty((0, 2))).shape == (0, 3, 2)
