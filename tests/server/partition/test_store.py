"""The store: what it serves after an update equals direct calls of the optimizer's functions."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.server.engine.events import GradientHeader
from paramserver.server.partition.optimizers import make_optimizer
from paramserver.server.partition.optimizers.optimizer import StepInfo
from paramserver.server.partition.store import Store
from paramserver.wire.errors import StateError
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Layout


def make_job(shards: int = 2, **tables: Any) -> Job:
    return Job.from_dict({"task": {"use": "m"}, "data": {"source": "d", "shards": shards}, **tables})


def late(shard: int, step: int, version: int, samples: int = 2) -> GradientHeader:
    return GradientHeader("w", shard, 1, step, version, samples, 1.0)


@pytest.mark.parametrize(
    "options",
    [{"name": "sgd"}, {"name": "ftrl", "l1": 0.01}, {"name": "adam"}],
    ids=lambda options: options["name"],
)
def test_staleness_scaling_shrinks_a_push_that_has_missed_a_whole_step(options: dict[str, Any]) -> None:
    layout = Layout([("w", (4,))], "float64")
    job = make_job(train={"mode": "async", "staleness_scaling": True, "dtype": "float64"}, optimizer=options)
    store = Store(job, BUILT_IN, layout, [np.ones(4)], total_steps=10)
    optimizer, theta = make_optimizer(job.optimizer), np.ones(4)
    state = optimizer.init(4, "float64")
    # The delay and the factor of both pushes of each step.
    steps = [((0, 1), (1, 1)), ((1, 1), (3, 2 / 4)), ((2, 2 / 3), (0, 1))]
    for step, pushes in enumerate(steps, start=1):
        mean = np.zeros(4)
        for shard, (delay, factor) in enumerate(pushes):
            version = 2 * step - 1 + shard
            gradient = np.array([1.0, -2.0, 0.5, 3.0]) * version
            store.hold_vector(shard, 2 * gradient)
            store.apply(version, step, [late(shard, step - 1, version - 1 - delay)])
            mean += factor * gradient / 2
        optimizer.update(theta, mean, state, StepInfo(step, 0.1), np.empty((optimizer.scratch_rows, 4)))
        np.testing.assert_allclose(store.theta, theta, rtol=1e-12)


def test_staleness_scaling_divides_a_sum_with_plain_sgd_by_one_plus_the_delay() -> None:
    job = make_job(train={"mode": "async", "staleness_scaling": True, "dtype": "float64", "reduce": "sum"})
    store = Store(job, BUILT_IN, Layout([("w", (1,))], "float64"), [np.zeros(1)], total_steps=10)
    for version in (1, 2, 3):
        store.hold_vector(0, np.ones(1))
        store.apply(version, version, [late(0, version - 1, 0)])
    assert store.theta[0] == pytest.approx(-0.1 * (1 + 1 / 2 + 1 / 3), rel=1e-12)


def test_without_delay_scaling_changes_no_bit() -> None:
    rng = np.random.default_rng(3)
    thetas = []
    values = rng.normal(size=(4, 6)).astype(np.float32)
    for extra in ({}, {"staleness_scaling": True}):
        store = Store(
            make_job(train={"mode": "async", **extra}), BUILT_IN, Layout([("w", (6,))], "float32"), [values[3]], 9
        )
        for version in (1, 2, 3):
            store.hold_vector(0, values[version - 1])
            store.apply(version, version, [late(0, version - 1, version - 1)])
        thetas.append(store.theta.tobytes())
    assert thetas[0] == thetas[1]


@pytest.mark.parametrize("state", [{}, {"velocity": np.zeros(2, np.float32)}, {"velocity": np.zeros(4)}])
def test_a_state_that_does_not_fit_the_parameters_is_refused(state: dict[str, Any]) -> None:
    """A compiled update would read and write past its end."""
    layout = Layout([("w", (4,))], "float32")
    job = make_job(optimizer={"name": "sgd", "momentum": 0.9})
    store = Store(job, BUILT_IN, layout, [np.zeros(4, np.float32)], total_steps=10)
    with pytest.raises(StateError, match="'velocity' does not fit"):
        store.restore(1, state)
    store.restore(1, {"velocity": np.zeros(4, np.float32)})
