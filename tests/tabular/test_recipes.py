"""Settings change how a built-in model is trained, but not the problem. The references come from scikit-learn."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.metrics import mean_squared_error
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

import paramserver as ps
from paramserver.wire.errors import ParamserverError

RANDOM = np.random.default_rng(0)
#: Features far from 0 and of very different sizes.
X = RANDOM.normal([40, 1e6, 0.003], [10, 1e3, 1e-4], (600, 3))
SLOPES = np.array([20, -0.1, 3e6])
Y = X @ SLOPES + RANDOM.normal(0, 30, 600)
IS_HIGH = Y + RANDOM.normal(0, 200, 600) > np.quantile(Y, 0.8)

SOLVERS: list[dict[str, Any]] = [
    {},
    {"batch_size": 64},
    {"mode": "async"},
    {"epochs": 9, "batch_size": 16},
    {"optimizer": "adam", "steps": 1000},
    {"learning_rate": 0.05, "shards": 7},
]


@pytest.mark.long
@pytest.mark.parametrize("solver", SOLVERS, ids=str)
def test_every_solver_finds_the_slopes_of_ridge_regression(solver: dict[str, Any]) -> None:
    result = ps.train("linear_regression", X, Y, alpha=100, workers=0, **solver)
    reference = make_pipeline(StandardScaler(), Ridge(100)).fit(X, Y)
    # Without the penalty, the largest of these weights would differ by twice the tolerance.
    assert result.theta["w"] * reference[0].scale_ == pytest.approx(reference[1].coef_, abs=0.05 * Y.std())
    assert np.abs(result.predict(X) - reference.predict(X)).mean() < 0.05 * Y.std()
    assert X @ result.theta["w"] + result.theta["b"] == pytest.approx(result.predict(X), abs=1e-4 * Y.std())


@pytest.mark.exhaustive
@pytest.mark.parametrize("model", ["linear_regression", "logistic_regression", "mlp"])
def test_scaling_and_penalty_do_not_depend_on_the_solver(model: str) -> None:
    problems = []
    for solver in ({"epochs": 10}, {"epochs": 1}, {"steps": 1, "mode": "ssp"}, {"steps": 1, "optimizer": "sgd"}):
        job = ps.train(model, X, Y if model in ("linear_regression", "mlp") else IS_HIGH, workers=0, **solver).job
        problems.append((job.task.options, job.data.standardize, job.data.standardize_label, job.data.max_categories))
    assert problems == [problems[0]] * 4


@pytest.mark.exhaustive
@pytest.mark.parametrize("settings", [{}, {"optimizer": "lbfgs"}], ids=str)
@pytest.mark.parametrize(("factor", "shift"), [(1e-7, 0.35), (1e5, 0), (1, 1e12)])
def test_a_network_learns_the_same_in_any_unit(settings: dict[str, Any], factor: float, shift: float) -> None:
    plain, other = (
        ps.train("mlp", X, y, hidden=[8], epochs=15, workers=0, **settings) for y in (Y, Y * factor + shift)
    )
    assert (other.predict(X) - shift) / factor == pytest.approx(plain.predict(X), abs=1e-3 * Y.std())


@pytest.mark.long
@pytest.mark.parametrize("solver", [{}, {"batch_size": 0, "steps": 300}], ids=str)
def test_losses_have_the_unit_of_the_labels(solver: dict[str, Any]) -> None:
    result = ps.train("linear_regression", X, Y, validation=(X, Y), workers=0, **solver)
    error = mean_squared_error(Y, result.predict(X))
    assert result.loss == pytest.approx(error, rel=0.01)
    assert result.validations[-1].loss == pytest.approx(error, rel=0.01)


def test_training_starts_from_a_file_with_slopes_in_the_units_of_the_data(tmp_path: Path) -> None:
    np.savez(tmp_path / "line.npz", w=SLOPES, b=np.zeros(1))
    result = ps.train("linear_regression", X, Y, start=str(tmp_path / "line.npz"), batch_size=0, steps=1, workers=0)
    assert result.history[0].loss == pytest.approx(mean_squared_error(Y, X @ SLOPES), rel=0.01)


@pytest.mark.long
def test_a_network_continues_with_the_earlier_scaling_of_its_labels(tmp_path: Path) -> None:
    first = ps.train("mlp", X, Y, hidden=[8], workers=0)
    first.save(tmp_path / "model")
    x, y = X[np.median(Y) < Y], Y[np.median(Y) < Y]
    second = ps.train("mlp", x, y, hidden=[8], start=str(tmp_path / "model"), batch_size=0, steps=1, workers=0)
    assert second.history[0].loss == pytest.approx(mean_squared_error(y, first.predict(x)), rel=1e-3)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("labels", "class_weight"),
    [
        (IS_HIGH, "balanced"),
        (IS_HIGH, {True: 4}),
        (np.where(IS_HIGH, "high", "low"), {"high": 4, "low": 0.5}),
        (np.where(IS_HIGH, 7, np.where(X[:, 0] > 40, -1, 3)), "balanced"),
        (np.where(IS_HIGH, 7, np.where(X[:, 0] > 40, -1, 3)), {np.int64(7): 3, -1: 2}),
    ],
)
def test_class_weights_match_the_logistic_regression_of_scikit_learn(labels: Any, class_weight: Any) -> None:
    order = np.argsort(labels, kind="stable")
    x, y = X[order], labels[order]
    reference = LogisticRegression(class_weight=class_weight, tol=1e-10, max_iter=1000)
    expected = make_pipeline(StandardScaler(), reference).fit(x, y).predict_proba(x)
    result = ps.train("logistic_regression", x, y, class_weight=class_weight, workers=0)
    assert result.predict_proba(x) == pytest.approx(expected, abs=1e-3)
    assert ps.Classifier(class_weight=class_weight).fit(x, y).predict_proba(x) == pytest.approx(expected, abs=1e-3)


@pytest.mark.parametrize(
    ("model", "labels", "class_weight", "message"),
    [
        ("logistic_regression", IS_HIGH, {"spam": 2}, "names the label 'spam', but the classes are '0', '1'"),
        ("logistic_regression", IS_HIGH, "even", "'balanced' or a weight of 0 or more for each label"),
        ("logistic_regression", IS_HIGH, {0: -1}, "'balanced' or a weight of 0 or more for each label"),
        ("linear_regression", Y, "balanced", "class_weight needs one class as the label of each row"),
        ("linear_regression", IS_HIGH * 1, "balanced", "class_weight is for classes"),
    ],
)
def test_wrong_class_weights_are_refused(model: str, labels: Any, class_weight: Any, message: str) -> None:
    with pytest.raises(ParamserverError, match=message):
        ps.train(model, X, labels, class_weight=class_weight, workers=0)


def test_estimators_take_alpha_and_categories_as_train_does() -> None:
    table = pd.DataFrame({"x": X[:, 0], "shop": np.arange(600) % 5})
    y = X[:, 0] + np.array([0, 50, -20, 30, 0])[table["shop"]]
    expected = ps.train("linear_regression", table, y, alpha=10, categories=["shop"], workers=0).predict(table)
    assert np.abs(expected - y).max() < 5
    assert ps.Regressor(alpha=10, categories=["shop"]).fit(table, y).predict(table) == pytest.approx(expected, abs=1e-2)
    by_number = ps.Regressor(alpha=10, categories=[1]).fit(table.to_numpy(), y)
    assert by_number.predict(table.to_numpy()) == pytest.approx(expected, abs=1e-2)


@pytest.mark.long
def test_partial_fit_shares_the_penalty_among_its_calls() -> None:
    model = ps.Regressor(alpha=100)
    for start in [*range(0, 600, 60)] * 3:
        model.partial_fit(X[start : start + 60], Y[start : start + 60])
    assert model.score(X, Y) > 0.9
    expected = make_pipeline(StandardScaler(), Ridge(100)).fit(X, Y).predict(X)
    assert model.fit(X, Y).predict(X) == pytest.approx(expected, abs=1e-3 * Y.std())


def test_a_tiny_first_call_of_partial_fit_gets_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    ps.Regressor().partial_fit(X[:2], Y[:2])
    assert "fixes the scaling of the data, but it has only 2 rows" in caplog.text


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("model", "options"), [("linear_regression", {"loss": "poisson"}), ("mlp", {"activation": "tanh", "hidden": [4]})]
)
def test_a_model_keeps_the_options_of_the_model_that_it_starts_from(model: str, options: dict[str, Any]) -> None:
    y = np.exp((Y - Y.mean()) / Y.std())
    first = ps.train(model, X, y, options=options, workers=0)
    second = ps.train(model, X, y, start=first, steps=1, learning_rate=1e-9, workers=0)
    assert second.predict(X) == pytest.approx(first.predict(X), rel=1e-3, abs=1e-3)
    other = "squared" if "loss" in options else "poisson"
    with pytest.raises(ps.RequestError, match=f"'{other}' cannot start from a model that was trained with"):
        ps.train(model, X, y, start=first, loss=other, workers=0)
