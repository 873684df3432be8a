"""The median follows its formula, and trains under attacks that break the mean."""

from __future__ import annotations

import statistics
from typing import Any

import numpy as np
import pytest

from paramserver.server.partition.aggregation import aggregate
from paramserver.wire.errors import JobError
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array, Layout
from paramserver.worker.compute import GradientComputation, shard_gradient
from paramserver.worker.exchange.gradient import Gradient
from tests.support import jobs
from tests.support.server.in_process import Training

SHARDS = 7
#: Shards whose gradients are hostile.
HOSTILE = (1, 4)


@pytest.mark.parametrize(("samples", "dtype"), [([1, 2, 3], "float32"), ([4, 1, 9, 2], "float64")])
def test_the_median_is_that_of_the_mean_gradients_in_each_coordinate(samples: list[int], dtype: str) -> None:
    sums = np.random.default_rng(0).normal(size=(len(samples), 9)).astype(dtype)
    chunks, layout = [list(sums[:, :4]), list(sums[:, 4:])], Layout([("x", (9,))], dtype)
    median = aggregate(make_job(aggregate="median").train, BUILT_IN, chunks, samples, layout, 0)
    assert median.dtype == dtype
    np.testing.assert_allclose(median, [statistics.median(column / samples) for column in sums.T], rtol=1e-6)


def make_job(**train: Any) -> Job:
    return jobs.make_job(
        data={"shards": SHARDS, "batch_size": 0},
        train={"steps": 60, "dtype": "float64", **train},
        optimizer={"learning_rate": 0.5},
    )


def attacked(factor: float) -> Any:
    """Multiply what hostile shards send."""

    async def compute(
        computation: GradientComputation, theta: dict[str, Array], shard: int, step: int, _out: dict[str, Array]
    ) -> Gradient:
        computed = shard_gradient(computation, theta, shard, step)
        if shard not in HOSTILE:
            return computed
        arrays = {name: factor * g for name, g in computed.arrays.items()}
        return Gradient(computed.loss, arrays, computed.samples)

    return compute


def distance_to_the_truth(factor: float, **train: Any) -> float:
    theta = Training(make_job(**train)).finish(attacked(factor), attacked(factor)).theta
    return float(max(abs(theta["w"].item() - 2), abs(theta["b"].item() - 1)))


@pytest.mark.parametrize("factor", [pytest.param(-4.0, id="sign flip"), pytest.param(1e4, id="large norm")])
def test_the_median_withstands_an_attack_that_breaks_the_mean(factor: float) -> None:
    assert distance_to_the_truth(1.0) < 0.3
    assert not distance_to_the_truth(factor) < 2
    assert distance_to_the_truth(factor, aggregate="median") < 0.4


@pytest.mark.parametrize(
    ("train", "told"),
    [
        ({"aggregate": "mode"}, "Allowed: 'mean' or 'median'"),
        ({"aggregate": "median", "mode": "async"}, "needs mode = 'sync'"),
        ({"aggregate": "median", "reduce": "sum"}, "reduce = 'mean'"),
        ({"aggregate": "multi_krum"}, "to your folder and set train.aggregate = 'krum.py:MultiKrum'"),
        ({"byzantine": 2}, "'train.byzantine': copy examples/methods/krum.py"),
    ],
)
def test_invalid_aggregation_options_are_refused(train: dict[str, Any], told: str) -> None:
    with pytest.raises(JobError) as refused:
        make_job(**train)
    assert told in str(refused.value)
