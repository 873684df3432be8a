"""Every optimizer matches plain scalar formulas, and its bits do not depend on block boundaries."""

from __future__ import annotations

import tracemalloc
from itertools import pairwise
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.server.partition.optimizers import Optimizer, StepInfo, make_optimizer, slice_state
from paramserver.wire.job.optimizer_section import OptimizerSection
from tests.support.oracles.scalar_optimizers import (
    CASES,
    SCALAR,
    Floats,
)

Array = npt.NDArray[Any]


def run(
    optimizer: Optimizer,
    theta: Array,
    gradients: Array,
    rates: Floats,
    tensors: list[int],
    block: int,
) -> tuple[Array, tuple[Array, ...]]:
    """Apply all gradients block by block to θ, which holds tensors of these sizes; return θ and the state."""
    theta = theta.copy()
    state = optimizer.init(theta.size, theta.dtype)
    scratch = np.full((optimizer.scratch_rows, block), np.nan, theta.dtype)
    bounds = np.cumsum([0, *tensors]).tolist()
    for number, (gradient, rate) in enumerate(zip(gradients, rates, strict=True), 1):
        gradient = gradient.copy()
        for low, high in pairwise(bounds):
            step = StepInfo(number, rate)
            cuts = [(start, min(start + block, high)) for start in range(low, high, block)]
            for a, b in cuts:
                optimizer.update(theta[a:b], gradient[a:b], slice_state(state, a, b), step, scratch)
    return theta, tuple(state)


@pytest.mark.parametrize("case", CASES)
def test_a_hundred_steps_agree_with_the_scalar_formulas(case: str) -> None:
    section = OptimizerSection(**CASES[case])
    rng = np.random.default_rng(7)
    tensors = [5, 1, 3]
    theta = rng.normal(size=9)
    gradients = rng.normal(size=(100, 9)) * rng.uniform(0.01, 10, size=9)
    # FTRL's state holds terms of all steps at one rate.
    fall = 0.0 if section.name == "ftrl" else 0.01
    rates = [section.learning_rate / (1 + fall * step) for step in range(100)]
    found, _ = run(make_optimizer(section), theta, gradients, rates, tensors, 4)
    expected = [SCALAR[section.name](float(theta[i]), section, gradients[:, i].tolist(), rates) for i in range(9)]
    np.testing.assert_allclose(found, expected, rtol=1e-11, atol=1e-13)


@settings(max_examples=30, deadline=None)
@given(data=st.data(), case=st.sampled_from(sorted(CASES)), dtype=st.sampled_from(["float32", "float64"]))
def test_blocks_do_not_change_a_bit(data: st.DataObject, case: str, dtype: str) -> None:
    optimizer = make_optimizer(OptimizerSection(**CASES[case]))
    size = data.draw(st.integers(1, 300), label="size")
    block = data.draw(st.integers(1, size), label="block")
    rng = np.random.default_rng(data.draw(st.integers(0, 2**16), label="seed"))
    theta = rng.normal(size=size).astype(dtype)
    gradients = (rng.normal(size=(4, size)) * rng.uniform(0, 3, size=size)).astype(dtype)
    rates = [0.1, 0.05, 0.2, 0.01]
    first = data.draw(st.integers(1, size), label="size of the first tensor")
    tensors = [first, size - first]
    whole_theta, whole_state = run(optimizer, theta, gradients, rates, tensors, size)
    assert whole_theta.dtype == dtype
    theta_found, state_found = run(optimizer, theta, gradients, rates, tensors, block)
    assert theta_found.tobytes() == whole_theta.tobytes()
    assert [a.tobytes() for a in state_found] == [a.tobytes() for a in whole_state]


@pytest.mark.parametrize("case", CASES)
def test_an_update_allocates_no_array(case: str) -> None:
    optimizer = make_optimizer(OptimizerSection(**CASES[case]))
    size = 100_000
    theta, gradient = np.ones(size, np.float32), np.ones(size, np.float32)
    state = optimizer.init(size, np.float32)
    scratch = np.empty((optimizer.scratch_rows, size), np.float32)
    tracemalloc.start()
    try:
        optimizer.update(theta, gradient, state, StepInfo(1, 0.1), scratch)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < size


def test_ftrl_gives_exact_zeros() -> None:
    optimizer = make_optimizer(OptimizerSection(name="ftrl", l1=1.0))
    rng = np.random.default_rng(1)
    noise = rng.normal(scale=0.02, size=(100, 50))
    gradients = noise + np.where(np.arange(50) < 10, 1.0, 0.0)
    theta, _ = run(optimizer, np.zeros(50), gradients, [0.1] * 100, [50], 50)
    assert theta[10:].tobytes() == np.zeros(40).tobytes()
    assert np.all(theta[:10] < 0)


def test_ftrl_continues_from_the_parameters_of_an_earlier_training() -> None:
    """Small gradients change them a little, and without a gradient they keep every bit."""
    optimizer = make_optimizer(OptimizerSection(name="ftrl", l1=0.5, l2=0.1))
    theta = np.random.default_rng(1).normal(size=20)
    gradients = np.tile(np.where(np.arange(20) < 10, 1e-6, 0.0), (5, 1))
    found, _ = run(optimizer, theta, gradients, [0.1] * 5, [20], 20)
    assert found[10:].tobytes() == theta[10:].tobytes()
    np.testing.assert_allclose(found[:10], theta[:10], atol=1e-6)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("case", CASES)
def test_a_zero_gradient_keeps_everything_finite(case: str, dtype: str) -> None:
    optimizer = make_optimizer(OptimizerSection(**CASES[case]))
    theta, state = run(optimizer, np.zeros(3, dtype), np.zeros((2, 3), dtype), [0.1] * 2, [3], 3)
    assert np.all(np.isfinite(theta))
    assert all(np.all(np.isfinite(array)) for array in state)
