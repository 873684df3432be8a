"""The compiled optimizers give the bits of the numpy ones."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from paramserver.server.engine.events import GradientHeader
from paramserver.server.partition.optimizers import Optimizer, StepInfo, fused, make_optimizer
from paramserver.server.partition.update import Updater
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.optimizer_section import OptimizerSection
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Layout

pytest.importorskip("numba", reason="needs numba, the extra `fast`")

CASES: dict[str, dict[str, Any]] = {
    "momentum": {"name": "sgd", "momentum": 0.9},
    "momentum-decay": {"name": "sgd", "momentum": 0.9, "weight_decay": 0.03},
    "nesterov": {"name": "sgd", "momentum": 0.8, "nesterov": True},
    "nesterov-decay": {"name": "sgd", "momentum": 0.8, "nesterov": True, "weight_decay": 0.03},
    "adam": {"name": "adam"},
    "adam-decay": {"name": "adam", "weight_decay": 0.03},
    "adamw": {"name": "adamw", "weight_decay": 0.03},
}


def bits(optimizer: Optimizer, theta: Any, gradients: Any) -> list[bytes]:
    theta = theta.copy()
    state = optimizer.init(theta.size, theta.dtype)
    scratch = np.full((optimizer.scratch_rows, theta.size), np.nan, theta.dtype)
    for number, gradient in enumerate(gradients, 1):
        step = StepInfo(number, 0.1 / number)
        optimizer.update(theta, gradient.copy(), state, step, scratch)
    return [array.tobytes() for array in (theta, *state)]


@pytest.mark.exhaustive
@pytest.mark.parametrize("case", CASES)
@settings(max_examples=12, deadline=None)
@given(
    size=st.integers(1, 2000),
    seed=st.integers(0, 2**16),
    magnitude=st.integers(-18, 9),
    dtype=st.sampled_from(["float32", "float64"]),
)
def test_compiled_and_numpy_bits_are_the_same(case: str, size: int, seed: int, magnitude: int, dtype: str) -> None:
    section = OptimizerSection(**CASES[case])
    rng = np.random.default_rng(seed)
    theta = rng.normal(size=size).astype(dtype)
    # From denormal squares up to large ones, and some exact zeros.
    gradients = (rng.normal(size=(5, size)) * 10.0**magnitude * (rng.random((5, size)) < 0.9)).astype(dtype)
    expected = bits(make_optimizer(section, fuse=False), theta, gradients)
    assert bits(make_optimizer(section, fuse=True), theta, gradients) == expected


def test_a_round_of_blocks_compiles_nothing() -> None:
    optimizer = make_optimizer(OptimizerSection(name="adam"), fuse=True)
    state = optimizer.init(100, np.float32)
    kernel: Any = fused._adam_kernel(False, False, np.dtype(np.float32))
    before = len(kernel.signatures)
    theta, gradient = np.ones(100, np.float32), np.ones(100, np.float32)
    optimizer.update(theta, gradient, state, StepInfo(1, 0.1), np.empty((0, 100), np.float32))
    assert len(kernel.signatures) == before


def of_bytes(values: NDArray[Any], shift: int) -> NDArray[Any]:
    """Return the values as they arrive in a message: read-only, and aligned or not."""
    return np.frombuffer(bytes(shift) + values.tobytes(), values.dtype, offset=shift)


@pytest.mark.exhaustive
@pytest.mark.parametrize("case", [case for case in CASES if not case.startswith("adam")])
@settings(max_examples=15, deadline=None)
@given(
    size=st.integers(1, 500),
    block=st.integers(1, 300),
    workers=st.integers(1, 2),
    shift=st.integers(0, 7),
    reduces=st.sampled_from(["mean", "sum"]),
    dtype=st.sampled_from(["float32", "float64"]),
    seed=st.integers(0, 2**16),
)
def test_an_update_from_raw_message_buffers_has_the_same_bits(
    case: str, size: int, block: int, workers: int, shift: int, reduces: str, dtype: str, seed: int
) -> None:
    layout = Layout([("t", (size,))], dtype)
    job = Job.from_dict(
        {
            "task": {"use": "m"},
            "data": {"source": "d", "shards": workers},
            "train": {"dtype": dtype, "reduce": reduces},
            "optimizer": {**CASES[case], "learning_rate": 0.1},
        }
    )
    found = []
    for fuse, sums in ((True, False), (False, False), (False, True)):
        rng = np.random.default_rng(seed)
        update = Updater(job, BUILT_IN, layout, block, 3, fuse)
        theta = rng.normal(size=size).astype(dtype)
        for version in (1, 2, 3):
            sent = [of_bytes(rng.normal(size=size).astype(dtype), shift) for _ in range(workers)]
            names = [GradientHeader("w", shard, 1, version - 1, version - 1, 7, 0.5) for shard in range(workers)]
            if sums:
                # The reference sum, added from first to last.
                sent = [sum(sent[1:], sent[0])]
            terms = [[values[start : start + block] for values in sent] for start in range(0, size, block)]
            update.apply(theta, terms, version, version - 1, names)
        found.append([theta.tobytes(), *(array.tobytes() for array in update.state)])
    assert found[0] == found[1] == found[2]


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("size", [1, 1024, 1025, 4099])
def test_the_compiled_check_finds_a_non_finite_value_at_any_position(size: int, dtype: str) -> None:
    check = fused.finite_check(np.dtype(dtype))
    assert check(np.full(size, np.finfo(dtype).max, dtype)), "a sum that overflows is no fault of the values"
    values = np.ones(size, dtype)
    for place in {0, size // 4, size // 2, 3 * size // 4, size - 1}:
        for wrong in (np.nan, np.inf, -np.inf):
            values[place] = wrong
            assert not check(values)
        values[place] = 1.0
    shifted = np.frombuffer(b"\0" + values.tobytes(), dtype, offset=1)
    assert check(shifted), "read-only, at any address"
