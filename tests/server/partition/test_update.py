"""Non-finite values are found anywhere in a gradient, and subnormal optimizer state is flushed to zero."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from paramserver.server.engine.events import GradientHeader
from paramserver.server.partition.update import MAX_BLOCKS_CHECKED_SERIALLY, SWEEP_INTERVAL, Updater
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Layout

CHUNK = 16
JOB = Job.from_dict({"task": {"use": "m"}, "data": {"source": "d"}})


@given(
    size=st.integers(1, 3 * MAX_BLOCKS_CHECKED_SERIALLY * CHUNK),
    places=st.lists(st.floats(0, 1, exclude_max=True), max_size=3),
    bad=st.sampled_from([np.nan, np.inf, -np.inf]),
    large=st.booleans(),
)
def test_the_first_value_that_is_not_finite_is_found(size: int, places: list[float], bad: float, large: bool) -> None:
    layout = Layout([("t", (size,))], "float32")
    update = Updater(JOB, BUILT_IN, layout, CHUNK, 1)
    # Large values are finite, though the sum of their squares is not.
    vector = np.full(size, 3e38 if large else 1.0, np.float32)
    indexes = [int(place * size) for place in places]
    vector[indexes] = bad
    assert update.is_finite(vector) == (not indexes)
    if indexes:
        assert layout.describe_not_finite(0, vector) == f"tensor 't' holds {bad} at element {min(indexes)}"


SMALLEST = np.finfo(np.float32).smallest_normal

OPTIMIZERS: dict[str, dict[str, Any]] = {
    "momentum": {"name": "sgd", "momentum": 0.5},
    "adam": {"name": "adam", "beta1": 0.5, "beta2": 0.5},
    "rmsprop": {"name": "rmsprop", "rho": 0.5},
}


def update_of(optimizer: dict[str, Any], size: int, fuse: bool) -> Updater:
    job = Job.from_dict({"task": {"use": "m"}, "data": {"source": "d"}, "optimizer": optimizer})
    return Updater(job, BUILT_IN, Layout([("t", (size,))], "float32"), CHUNK, 1000, fuse=fuse)


def apply_nothing(update: Updater, theta: np.ndarray, version: int) -> None:
    """Update θ with a gradient of zeros."""
    blocks = [[np.zeros(min(CHUNK, theta.size - start), np.float32)] for start in range(0, theta.size, CHUNK)]
    update.apply(theta, blocks, version, version, [GradientHeader("w", 0, 1, 0, 0, 1, 0.5)])


@pytest.mark.parametrize("fuse", [False, True])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_subnormal_state_is_flushed_to_zero_every_sixteenth_update(name: str, fuse: bool) -> None:
    if fuse:
        pytest.importorskip("numba", reason="needs numba, the extra `fast`")
    update, theta = update_of(OPTIMIZERS[name], 3 * CHUNK, fuse), np.ones(3 * CHUNK, np.float32)
    before = np.tile(np.array([SMALLEST, 2 * SMALLEST, 3 * SMALLEST, 1.0], np.float32), 3 * CHUNK // 4)
    for version, expected in (
        (SWEEP_INTERVAL - 1, before / 2),
        (SWEEP_INTERVAL, np.where(before < 2 * SMALLEST, 0, before / 2)),
    ):
        for values in update.state:
            values[:] = before
        apply_nothing(update, theta, version)
        for values in update.state:
            np.testing.assert_array_equal(values, expected)


def test_a_velocity_without_gradients_ends_at_zero() -> None:
    # 0.9 times the smallest float rounds back to that float.
    update, theta = update_of({"name": "sgd", "momentum": 0.9}, 2, fuse=False), np.ones(2, np.float32)
    update.state.velocity[:] = 1.0, -1.0
    for version in range(1, 1001):
        apply_nothing(update, theta, version)
    np.testing.assert_array_equal(update.state.velocity, 0)
