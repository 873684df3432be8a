"""Training with a line search ends by itself, and always with the best θ."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from sklearn.datasets import load_diabetes
from sklearn.linear_model import LogisticRegression, PoissonRegressor

import paramserver as ps
from paramserver.models.batches import Batch
from paramserver.models.loading.access import Access
from paramserver.server.controller.controller import Controller
from paramserver.server.engine import events as ev
from paramserver.server.engine.leases import WorkerState
from paramserver.server.rpc.status import describe_job
from paramserver.training.in_process.client import InProcessClient
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array
from paramserver.worker.compute import GradientComputation
from paramserver.worker.exchange.gradient import Gradient
from tests.support.server.in_process import Training, at_once
from tests.support.server.several_servers import train

SEARCH: dict[str, Any] = {"optimizer": "lbfgs", "batch_size": 0, "dtype": "float64", "workers": 0}


def make_job(**sections: Any) -> Job:
    return Job.from_dict(
        {
            "task": {"use": "linear_regression"},
            "data": {"source": "builtin:diabetes", "batch_size": 0, "standardize": True},
            "train": {"dtype": "float64"},
            "optimizer": {"name": "lbfgs"},
            **sections,
        }
    )


def loss_of(theta: dict[str, Array]) -> float:
    x, y = load_diabetes(return_X_y=True)
    x = (x - x.mean(0)) / x.std(0)
    return float(np.mean((x @ theta["w"] + theta["b"] - y) ** 2))


def test_a_regression_ends_by_itself_at_the_least_squares() -> None:
    x, y = load_diabetes(return_X_y=True)
    training = Training(make_job()).finish(at_once, at_once)
    engine = training.controller.engine
    rounds = min(engine.clocks)
    assert (engine.phase, engine.reason) == ("done", f"converged after {rounds} steps of lbfgs")
    assert rounds < 40
    whole = np.column_stack([x, np.ones(len(y))])
    least = np.mean((whole @ np.linalg.lstsq(whole, y, rcond=None)[0] - y) ** 2)
    assert loss_of(training.theta) == pytest.approx(least, rel=1e-9)
    # The history has the lowest loss so far, not those of trials.
    losses = training.controller.history.columns()["loss"]
    assert losses.tolist() == sorted(losses, reverse=True)
    assert losses[-1] == pytest.approx(least, rel=1e-9)


@pytest.mark.exhaustive
@pytest.mark.parametrize("how", ["steps", "target", "stopped"])
def test_the_result_is_the_best_theta_however_training_ends(how: str) -> None:
    losses = Training(make_job()).finish(at_once).controller.history.columns()["loss"]
    for steps in range(1, 12):
        sections: dict[str, Any] = {}
        if how == "steps":
            sections = {"train": {"dtype": "float64", "steps": steps}}
        elif how == "target":
            sections = {"stop": {"target_loss": losses[steps - 1]}}
        training = Training(make_job(**sections))

        async def compute(
            computation: GradientComputation, theta: dict[str, Array], shard: int, step: int, out: dict[str, Array]
        ) -> Gradient:
            if how == "stopped" and (shard, step) == (2, steps):  # noqa: B023 (called before the next turn)
                training.controller.feed(ev.StopRequested("enough"))  # noqa: B023
            return await at_once(computation, theta, shard, step, out)

        engine = training.finish(compute).controller.engine
        assert engine.phase == ("stopped" if how == "stopped" else "done")
        assert loss_of(training.theta) == pytest.approx(losses[steps - 1], rel=1e-9)
        assert engine.loss == losses[steps - 1]


def test_rows_are_weighted_by_their_sample_weights() -> None:
    chance = np.random.default_rng(0)
    table = pd.DataFrame(chance.normal(size=(500, 3)), columns=["a", "b", "c"])
    table["kind"] = (table["a"] + chance.normal(size=500) > 0).astype(int)
    table["weight"] = chance.integers(0, 5, 500)
    result = ps.train(
        "logistic_regression", table, label="kind", weight="weight", options={"l2": 0.01}, standardize=False, **SEARCH
    )
    # Scaling the weights has the effect of `C`, which scikit-learn 1.10 has deprecated.
    weights = table["weight"] / (2 * 0.01 * table["weight"].sum())
    expected = LogisticRegression(tol=1e-10).fit(table[["a", "b", "c"]].to_numpy(), table["kind"], weights)
    assert result.reason.startswith("converged")
    np.testing.assert_allclose(result.theta["w"], expected.coef_[0], rtol=1e-4)
    np.testing.assert_allclose(result.theta["b"], expected.intercept_, rtol=1e-4)


class Poisson:
    """A regression whose loss overflows if the line search takes too long a step."""

    def init(self, rng: np.random.Generator, batch: Batch) -> dict[str, Array]:  # noqa: ARG002
        return {"w": np.zeros(batch.x.shape[1]), "b": np.zeros(1)}

    def loss_and_grad(self, params: dict[str, Array], batch: Batch) -> tuple[float, dict[str, Array]]:
        scores = batch.x @ params["w"] + params["b"]
        with np.errstate(over="ignore", invalid="ignore"):
            rates = np.exp(scores)
            slope = (rates - batch.y) / batch.n
            gradient = {"w": batch.x.T @ slope, "b": slope.sum(keepdims=True)}
        return float(np.mean(rates - batch.y * scores)), gradient


def test_a_trial_that_overflows_does_not_end_the_training() -> None:
    x, y = np.random.default_rng(3).normal(size=(3000, 2)), np.ones(3000)
    y[0] = 2
    result = ps.train(Poisson(), (x, y), **SEARCH)
    expected = PoissonRegressor(alpha=0, tol=1e-10).fit(x, y)
    np.testing.assert_allclose(result.theta["w"], expected.coef_, rtol=1e-4)
    assert np.isfinite([point.loss for point in result.history]).all()


def test_a_first_loss_that_is_not_finite_still_fails() -> None:
    x, y = np.full((8, 1), 1e200), np.full(8, 1e200)
    with pytest.raises(ps.JobFailed, match="check the data and the model"), np.errstate(over="ignore"):
        ps.train("linear_regression", (x, y), standardize=False, **SEARCH)


def test_with_validation_data_the_last_theta_is_scored_too() -> None:
    job = make_job(
        data={
            "source": "builtin:diabetes/train",
            "validation": "builtin:diabetes/test",
            "batch_size": 0,
            "standardize": True,
        }
    )
    controller = Training(job).finish(at_once).controller
    assert controller.engine.reason.startswith("converged")
    status = describe_job(controller)
    assert status.validation.version == controller.engine.version
    assert status.HasField("best")
    assert status.best.loss == min(validation.loss for validation in controller.history.validations)


@pytest.mark.long
def test_the_duration_of_a_line_search_is_not_forecast_from_the_step_limit() -> None:
    """Otherwise `train` would start worker processes for a second of work."""
    job = make_job(train={"steps": 10**9}, data={"source": "builtin:digits", "batch_size": 0})
    with InProcessClient(job, Access.unrestricted(Path.cwd())) as client:
        assert client.forecast(2) <= 0


def test_a_follower_may_refuse_the_last_version_without_blaming_the_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    feed = Controller.feed
    watched: list[WorkerState] = []

    def refuse_at_the_end(controller: Controller, event: Any) -> None:
        feed(controller, event)
        if controller.engine.is_finishing and not controller.engine.ended and not watched:
            watched.append(controller.engine.workers["a"])
            bad = pb.Bad(worker="a", reason="computed at version 6, θ is at version 5")
            controller.on_follower_report(controller.remotes[0], pb.FollowResponse(bad=bad))

    monkeypatch.setattr(Controller, "feed", refuse_at_the_end)
    data = {"source": "builtin:diabetes", "batch_size": 0, "standardize": True, "validation": "builtin:diabetes"}
    train(monkeypatch, make_job(data=data), 2)
    assert [worker.faults for worker in watched] == [0]
