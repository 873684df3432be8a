"""Local steps, compared with a simulation in one process that only uses batches and the formula of the gradient."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.tabular.models.linear import LinearRegression
from paramserver.wire.errors import JobError, ModelError, RequestError
from paramserver.wire.job.schema import Job
from tests.support import jobs
from tests.support.server.in_process import Training, at_once, initialise

Array = np.ndarray[Any, Any]

SHARDS, ROUNDS = 3, 6


def make_job(optimizer: dict[str, Any] | None = None, **train: Any) -> Job:
    return jobs.make_job(
        data={"shards": SHARDS, "batch_size": 100, "batch_of": "shard"},
        train={"steps": ROUNDS, "dtype": "float64", **train},
        optimizer={"learning_rate": 0.3, **(optimizer or {})},
    )


class Formula:
    """Descent on θ = (w, b) as one vector, with the batches of a job and the gradient written out."""

    def __init__(self, job: Job) -> None:
        _, self.computation = initialise(job)
        first = self.computation.initial(0)
        #: The first θ.
        self.start = np.array([first["w"].item(), first["b"].item()])

    def gradient(self, theta: Array, shard: int, number: int) -> tuple[Array, int]:
        batch = self.computation.batch(shard, number)
        residual = theta[0] * batch.x[:, 0] + theta[1] - batch.y
        return np.array([2 * np.mean(residual * batch.x[:, 0]), 2 * np.mean(residual)]), batch.n

    def walk(self, theta: Array, shard: int, step: int, steps: int, rate: float) -> tuple[Array, Array, int]:
        """Return θ after local descent, the sum of the gradients over all samples, and the number of those."""
        own, total, samples = theta.copy(), np.zeros(2), 0
        for number in range(step * steps, step * steps + steps):
            gradient, n = self.gradient(own, shard, number)
            total, samples, own = total + n * gradient, samples + n, own - rate * gradient
        return own, total, samples


def result(training: Training) -> Array:
    return np.array([training.theta["w"].item(), training.theta["b"].item()])


@pytest.mark.parametrize("workers", [1, 2])
def test_local_update_difference_with_rate_1_is_federated_averaging(workers: int) -> None:
    job = make_job({"learning_rate": 1.0}, local_steps=5, local_update="difference", local_learning_rate=0.2)
    formula = Formula(job)
    theta = formula.start
    for step in range(ROUNDS):
        walks = [formula.walk(theta, shard, step, 5, 0.2) for shard in range(SHARDS)]
        samples = sum(n for _, _, n in walks)
        assert len({n for _, _, n in walks}) > 1, "clients of unequal size"
        theta = sum((n / samples * own for own, _, n in walks), np.zeros(2))
    np.testing.assert_allclose(result(Training(job).finish(*[at_once] * workers)), theta, rtol=1e-12)


def test_local_update_difference_with_nesterov_is_the_outer_step_of_diloco() -> None:
    outer = {"learning_rate": 0.7, "momentum": 0.9, "nesterov": True}
    job = make_job(outer, local_steps=4, local_update="difference", local_learning_rate=0.1)
    formula, velocity = Formula(job), np.zeros(2)
    theta = formula.start
    for step in range(ROUNDS):
        walks = [formula.walk(theta, shard, step, 4, 0.1) for shard in range(SHARDS)]
        moved = sum((n * (theta - own) for own, _, n in walks), np.zeros(2)) / sum(n for _, _, n in walks)
        velocity = 0.9 * velocity + moved
        theta = theta - 0.7 * (moved + 0.9 * velocity)
    np.testing.assert_allclose(result(Training(job).finish(at_once)), theta, rtol=1e-12)


@pytest.mark.parametrize("rate", [None, 0.05])
@pytest.mark.parametrize("reduce", ["mean", "sum"])
def test_local_update_gradient_sums_the_gradients_along_the_local_path(rate: float | None, reduce: str) -> None:
    outer = 0.3 if reduce == "mean" else 1e-4
    extra = {} if rate is None else {"local_learning_rate": rate}
    job = make_job({"learning_rate": outer}, local_steps=4, reduce=reduce, **extra)
    formula = Formula(job)
    theta = formula.start
    for step in range(ROUNDS):
        walks = [formula.walk(theta, shard, step, 4, outer if rate is None else rate) for shard in range(SHARDS)]
        total = sum((total for _, total, _ in walks), np.zeros(2))
        theta = theta - outer * (total / sum(n for _, _, n in walks) if reduce == "mean" else total)
    np.testing.assert_allclose(result(Training(job).finish(at_once, at_once)), theta, rtol=1e-11)


def test_an_averaged_tensor_becomes_the_mean_of_its_values_after_the_local_steps() -> None:
    """As the running statistics of a batch normalisation do; the other tensor has the mean gradient of all batches."""
    job = make_job({"groups": [{"tensors": ["b"], "average": True}]}, local_steps=4)
    formula = Formula(job)
    theta = formula.start
    for step in range(ROUNDS):
        total, value, samples = 0.0, 0.0, 0
        for shard in range(SHARDS):
            own, of_shard = theta.copy(), 0
            for number in range(4 * step, 4 * step + 4):
                gradient, n = formula.gradient(own, shard, number)
                total, of_shard, own = total + n * gradient[0], of_shard + n, own - [0.3, 1.0] * gradient
            value, samples = value + of_shard * own[1], samples + of_shard
        theta = np.array([theta[0] - 0.3 * total / samples, value / samples])
    np.testing.assert_allclose(result(Training(job).finish(at_once, at_once)), theta, rtol=1e-11)


def test_in_async_each_local_update_moves_theta_at_once_by_its_share_of_the_examples() -> None:
    job = make_job(
        {"learning_rate": 1.0}, mode="async", local_steps=3, local_update="difference", local_learning_rate=0.2
    )
    formula = Formula(job)
    theta, examples = formula.start, {}
    for step in range(ROUNDS):
        base, total = theta, np.zeros(2)
        for shard in range(SHARDS):
            own, _, examples[shard] = formula.walk(theta, shard, step, 3, 0.2)
            total += examples[shard] * (own - theta)
            # A shard that has not pushed yet counts as an average one.
            theta = base + total / (SHARDS * np.mean([*examples.values()]))
    np.testing.assert_allclose(result(Training(job).finish(at_once)), theta, rtol=1e-12)


def test_one_local_step_of_either_kind_is_the_normal_step() -> None:
    plain = Training(make_job()).finish(None)
    same = Training(make_job(local_steps=1, local_update="gradient")).finish(None)
    assert all(same.theta[name].tobytes() == value.tobytes() for name, value in plain.theta.items())
    difference = make_job({"learning_rate": 1.0}, local_update="difference", local_learning_rate=0.3)
    np.testing.assert_allclose(result(Training(difference).finish(None)), result(plain), rtol=1e-12)


class WithOwnSteps(LinearRegression):
    def local_steps(self) -> None:
        """Stand for the steps of another optimizer."""


def test_a_method_for_local_steps_is_refused_and_not_ignored() -> None:
    x = np.arange(8.0)[:, None]
    with pytest.raises(ModelError, match=r"WithOwnSteps\.local_steps would never be called"):
        ps.train(WithOwnSteps(), (x, x[:, 0]), workers=0, local_update="difference", local_learning_rate=0.1)


def test_an_epoch_has_fewer_steps_and_the_same_batches() -> None:
    def after_one_epoch(local_steps: int) -> Training:
        return Training(make_job(steps=None, epochs=1, local_steps=local_steps)).finish(at_once)

    plain, local = after_one_epoch(1), after_one_epoch(2)
    assert (plain.controller.engine.total_steps, local.controller.engine.total_steps) == (4, 2)
    assert plain.controller.engine.samples == local.controller.engine.samples == 1000


def train_on_ten_batches(**settings: Any) -> ps.Result:
    x = np.linspace(-1, 1, 200)[:, None]
    settings = {"batch_size": 20, "workers": 0, "validation": (x[:9], x[:9, 0])} | settings
    return ps.train("linear_regression", (x, x[:, 0]), **settings)


@pytest.mark.parametrize("batches", [{}, {"batch_of": "shard", "batch_size": 5}])
@pytest.mark.parametrize(("local_steps", "epochs", "steps"), [(4, 2, 6), (4, 1.5, 5), (25, 1, 1), (25, 6, 3)])
def test_epochs_are_trained_and_reported_exactly(
    local_steps: int, epochs: float, steps: int, batches: dict[str, Any]
) -> None:
    result = train_on_ten_batches(local_steps=local_steps, epochs=epochs, **batches)
    assert result.steps == steps
    assert result.history[-1].samples == 200 * epochs
    assert result.history[-1].epoch == result.validations[-1].epoch == epochs


def test_a_run_is_not_extended_past_a_shortened_step(tmp_path: Path) -> None:
    first = train_on_ten_batches(local_steps=25, epochs=1, run=tmp_path)
    with pytest.raises(RequestError, match=r"last exchange was after 1 epochs, .* would be after 2\."):
        train_on_ten_batches(local_steps=25, epochs=2, run=tmp_path)
    assert train_on_ten_batches(local_steps=25, epochs=1, run=tmp_path).theta_sha256 == first.theta_sha256


@pytest.mark.parametrize(
    ("train", "told"),
    [
        ({"local_steps": 0}, "train.local_steps"),
        ({"local_update": "delta"}, "Allowed: 'gradient' or 'difference'"),
        ({"local_steps": 2, "local_update": "difference"}, "needs local_learning_rate"),
        ({"local_learning_rate": 0.1}, "has no meaning with local_steps = 1"),
        ({"local_steps": 2, "local_learning_rate": 0.0}, "train.local_learning_rate"),
        ({"local_update": "difference", "local_learning_rate": 0.1, "reduce": "sum"}, "needs reduce = 'mean'"),
    ],
)
def test_invalid_local_step_options_are_refused(train: dict[str, Any], told: str) -> None:
    with pytest.raises(JobError) as refused:
        make_job(**train)
    assert told in str(refused.value)
