"""`result.loss` is the loss of the returned model on its training data, or else it is labelled as recent."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from sklearn.datasets import load_diabetes, load_iris
from sklearn.metrics import log_loss, mean_squared_error

import paramserver as ps

X, Y = load_diabetes(return_X_y=True)


def assert_true_loss(result: ps.Result, x: Any = X, y: Any = Y) -> None:
    assert not result.is_loss_recent
    assert result.loss == pytest.approx(mean_squared_error(y, result.predict(x)), rel=1e-6)


@pytest.mark.parametrize(
    "settings",
    [
        {"options": {"l2": 1.0}},
        {"optimizer": "lbfgs", "steps": 2},
        {"optimizer": "adam", "weight_decay": 0.5, "steps": 5},
        {"batch_size": 32, "steps": 5, "reduce": "sum", "learning_rate": 0.001},
        {"batch_size": 32, "steps": 5, "local_steps": 2, "learning_rate": 0.01},
        {"batch_size": 32, "steps": 5, "backup_workers": 1, "shards": 4},
        {"steps": 3, "pull": "bf16"},
        {"steps": 3, "pull": "bf16", "mode": "async"},
        {"steps": 3, "pull": "int4"},
        pytest.param({"steps": 3, "pull": "bf16", "servers": 2, "workers": 1}, marks=pytest.mark.ci),
        pytest.param({"optimizer": "lbfgs", "servers": 2, "workers": 1}, marks=pytest.mark.ci),
    ],
    ids=str,
)
def test_a_regression_reports_the_error_of_its_predictions(settings: dict[str, Any]) -> None:
    assert_true_loss(ps.train("linear_regression", (X, Y), run=False, **{"workers": 0} | settings))


@pytest.mark.parametrize("model", ["logistic_regression", "mlp"])
def test_the_loss_of_a_classifier_leaves_out_its_penalty(model: str) -> None:
    x, y = load_iris(return_X_y=True)
    result = ps.train(model, (x, y), options={"l2": 0.1}, steps=20, workers=0)
    assert result.loss == pytest.approx(log_loss(y, result.model.predict_proba(x)), rel=1e-5)


@pytest.mark.ci
@pytest.mark.parametrize("settings", [{}, {"optimizer": "adagrad", "pull": "bf16"}], ids=str)
@pytest.mark.parametrize("model", ["sparse_logistic_regression", "factorization_machine", "matrix_factorization"])
def test_the_loss_of_a_model_with_tables_leaves_out_its_penalty(model: str, settings: dict[str, Any]) -> None:
    x = np.random.default_rng(0).integers(0, 20, (600, 2))
    y = (x.sum(axis=1) > 18).astype(int)
    table = pd.DataFrame(x, columns=["user", "item"]).map("id{}".format).assign(y=y)
    options = {} if model == "sparse_logistic_regression" else {"l2": 0.01}
    if model != "matrix_factorization":
        settings = settings | {"hash": ["user", "item"]}
    result = ps.train(model, table, label="y", options=options, epochs=3, workers=0, **settings)
    if model == "matrix_factorization":
        assert_true_loss(result, table, y)
    else:
        assert result.loss == pytest.approx(log_loss(y, result.model.predict_proba(table)), rel=1e-5)


@pytest.mark.parametrize(
    ("settings", "returns_best"),
    [({"optimizer": "adam"}, True), ({"optimizer": "lbfgs"}, False), ({"optimizer": "lbfgs", "watch": "r2"}, True)],
    ids=str,
)
def test_the_returned_parameters_are_scored_if_earlier_ones_validated_better(
    settings: dict[str, Any], returns_best: bool
) -> None:
    x, y = X[:16], Y[:16]
    result = ps.train("linear_regression", (x, y), validation=(x, 300 - y), steps=20, workers=0, **settings)
    lowest = min(result.validations, key=lambda each: each.loss)
    assert lowest != result.validations[-1]
    assert (result.best == lowest) == returns_best
    assert_true_loss(result, x, y)


@pytest.mark.parametrize("optimizer", ["lbfgs", "adam"])
def test_an_extended_run_is_scored_again_and_keeps_its_bits(optimizer: str, tmp_path: Path) -> None:
    def train(steps: int, name: str) -> ps.Result:
        return ps.train("linear_regression", (X, Y), optimizer=optimizer, steps=steps, run=tmp_path / name, workers=0)

    assert_true_loss(train(2, "extended"))
    extended, whole = train(5, "extended"), train(5, "whole")
    assert_true_loss(extended)
    assert (extended.loss, extended.theta_sha256) == (whole.loss, whole.theta_sha256)


@pytest.mark.parametrize("backups", [0, 1])
def test_a_simulation_scores_its_result_after_the_time_limit(backups: int) -> None:
    settings = {"batch_size": 30, "max_seconds": 12, "backup_workers": backups}
    result = ps.simulate("linear_regression", (X, Y), workers=[1, 1, 5], **settings)
    assert result.seconds == pytest.approx(12)
    assert_true_loss(result)


def test_a_stopped_job_labels_its_loss_as_recent() -> None:
    result = ps.simulate("linear_regression", (X, Y), workers=[1], batch_size=32, until=lambda now: now.version == 3)
    assert (result.status, result.final_loss, result.loss) == ("stopped", None, result.history[-1].loss)
    assert "recent loss" in repr(result)


def test_a_model_that_exits_only_in_the_scoring_is_returned() -> None:
    class Line:
        def init(self, _rng: Any, _batch: Any) -> dict[str, np.ndarray]:
            return {"w": np.zeros(1)}

        def loss_and_grad(self, _params: Any, batch: Any) -> tuple[float, dict[str, np.ndarray]]:
            if batch.n > 8:
                sys.exit("too many rows")
            return 1.0, {"w": np.ones(1, np.float32)}

    result = ps.train(Line(), (X, Y), batch_size=8, steps=3, optimizer="sgd", learning_rate=1, workers=0)
    assert (result.status, result.is_loss_recent, result.theta["w"].tolist()) == ("done", True, [-3])
    assert any("too many rows" in note for note in result.data.notes)


@pytest.mark.long
def test_read_returns_the_parameters_whose_loss_was_reported() -> None:
    settings: dict[str, Any] = {"validation": "builtin:digits/test", "early_stopping": 1, "learning_rate": 0.1}
    with ps.LocalCluster(workers=1, servers=2) as cluster:
        result = ps.train("mlp", "builtin:digits/train", server=cluster.address, job_name="a", run=False, **settings)
        np.testing.assert_equal(ps.read(cluster.address, "a"), result.theta)
    assert result.cause == "validation"


@pytest.mark.long
def test_the_best_validation_is_that_of_the_returned_parameters_in_async() -> None:
    rng = np.random.default_rng(0)
    x = rng.normal(size=(200_000, 5))
    y = x[:, 0] + rng.normal(size=len(x))
    # The validation takes long enough for the other worker to push.
    settings: dict[str, Any] = {"validation": (x, y), "mode": "async", "weighted": True, "epochs": 30, "workers": 2}
    result = ps.train("linear_regression", (x[:80], y[:80]), run=False, **settings)
    assert result.best is not None
    assert result.best.loss == pytest.approx(np.mean((result.predict(x) - y) ** 2), rel=1e-5)
