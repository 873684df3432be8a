"""The estimators follow the conventions of scikit-learn and work in typical use."""

from __future__ import annotations

import pickle
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import polars
import pyarrow
import pytest
from numpy.typing import NDArray
from scipy.sparse import csr_matrix
from sklearn.base import clone
from sklearn.calibration import CalibratedClassifierCV
from sklearn.datasets import load_breast_cancer, load_diabetes, load_digits, load_iris, make_regression
from sklearn.linear_model import LinearRegression, LogisticRegression
from sklearn.metrics import accuracy_score, log_loss, root_mean_squared_error
from sklearn.model_selection import GridSearchCV
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from sklearn.utils.estimator_checks import check_estimator

import paramserver as ps


@pytest.mark.long
@pytest.mark.parametrize("estimator", [ps.Classifier(), ps.Regressor()])
def test_every_check_of_scikit_learn_passes(estimator: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    # The checks fit hundreds of times, and none needs the last digit of a score.
    monkeypatch.setattr("paramserver.wire.job.length.DEFAULT_STEPS", 100)
    found = check_estimator(estimator, on_skip=None)
    assert {each["status"] for each in found} <= {"passed", "skipped"}
    assert [each["check_name"] for each in found if each["status"] == "skipped"] in ([], ["check_array_api_input"])


@pytest.mark.long
def test_a_grid_search_over_a_pipeline_runs_in_several_processes() -> None:
    x, y = load_iris(return_X_y=True)
    pipeline = make_pipeline(StandardScaler(), ps.Classifier(standardize=False))
    search = GridSearchCV(pipeline, {"classifier__l2": [0.0, 100.0]}, cv=3, n_jobs=2).fit(x, y)
    assert search.best_params_ == {"classifier__l2": 0.0}
    assert search.best_score_ > 0.93


@pytest.mark.long
def test_the_number_of_workers_does_not_change_the_result() -> None:
    x, y = load_digits(return_X_y=True)
    settings: dict[str, Any] = {"hidden": [16], "epochs": 2, "settings": {"shards": 4}}
    one, other = (ps.Classifier(workers=workers, **settings).fit(x, y) for workers in (0, 2))
    assert one.model_.theta["w0"].tobytes() == other.model_.theta["w0"].tobytes()
    assert (pickle.loads(pickle.dumps(one)).predict(x) == other.predict(x)).all()


def test_a_table_with_text_and_missing_values_needs_no_preprocessing() -> None:
    random = np.random.default_rng(0)
    city = random.choice(["Graz", "Oslo"], 200)
    x = pd.DataFrame({"city": city, "age": np.where(random.random(200) < 0.1, np.nan, random.normal(40, 9, 200))})
    model = ps.Classifier(missing="mean").fit(x, np.where(city == "Oslo", "far", "near"))
    assert model.classes_.tolist() == ["far", "near"]
    assert model.score(x, np.where(city == "Oslo", "far", "near")) == 1
    # If scikit-learn has no column names to compare, the columns may come in any order.
    assert (model.model_.predict(x.iloc[:, ::-1]) == model.predict(x)).all()


def shifts(rows: int = 300) -> tuple[pd.DataFrame, NDArray[Any]]:
    """Return a table with a column of text, and the class of each row."""
    random = np.random.default_rng(0)
    table = pd.DataFrame({"x": random.normal(size=rows), "shift": random.choice(["day", "night"], rows)})
    return table, np.where(table["x"] + np.where(table["shift"] == "day", 1, -1) > 0, "high", "low")


@pytest.mark.long
@pytest.mark.parametrize("kind", [pd.DataFrame, polars.from_pandas, pyarrow.Table.from_pandas])
def test_every_kind_of_table_supports_text_weights_and_partial_fit(kind: Any) -> None:
    x, y = shifts()
    weights = np.arange(300) % 2
    wrong = np.where(weights, y, np.where(y == "low", "high", "low"))
    whole = ps.Classifier(class_weight="balanced").fit(kind(x), wrong, sample_weight=weights)
    assert accuracy_score(y, whole.predict(kind(x))) > 0.95
    one, parts = ps.Classifier(epochs=1, batch_size=256).fit(kind(x), y), ps.Classifier()
    parts.partial_fit(kind(x), y, classes=["low", "high"])
    # The weights depend on the standard deviations of the features, which may differ in the last digit.
    assert parts.model_.theta["w"] == pytest.approx(one.model_.theta["w"], rel=1e-14)
    for _ in range(20):
        parts.partial_fit(kind(x[:150]), y[:150]).partial_fit(kind(x[150:]), y[150:])
    assert parts.score(kind(x), y) > 0.95


@pytest.mark.parametrize("estimator", [ps.Classifier(class_weight="balanced"), ps.Regressor()])
@pytest.mark.parametrize("has_text", [False, True])
def test_rows_with_an_empty_cell_are_dropped_before_anything_is_computed(estimator: Any, has_text: bool) -> None:
    x, names = shifts()
    y = np.where(x["x"] > 1, "top", names) if isinstance(estimator, ps.Classifier) else x["x"].to_numpy()
    x = x if has_text else x[["x"]].assign(other=1 / (x["x"] + 9))
    # Every row of the class "top", and some others.
    is_empty = (x["x"] > 1) | (np.arange(300) % 7 == 0)
    gaps = x.assign(x=x["x"].where(~is_empty))
    dropped, expected = (
        clone(estimator).set_params(missing="drop").fit(gaps, y),
        estimator.fit(x[~is_empty], y[~is_empty]),
    )
    assert dropped.model_.theta["w"].tobytes() == expected.model_.theta["w"].tobytes()
    if isinstance(estimator, ps.Classifier):
        assert dropped.classes_.tolist() == ["high", "low"]
        assert dropped.predict_proba(x).shape == (300, 2)
        assert (dropped.model_.predict(x) == dropped.predict(x)).all()


@pytest.mark.parametrize("kind", [np.asarray, csr_matrix])
def test_a_row_of_weight_0_counts_like_an_absent_one(kind: Any) -> None:
    random = np.random.default_rng(0)
    x, y, weights = random.normal(size=(300, 3)), np.arange(300) % 5 == 0, np.arange(300) % 2
    x[:, 0] += y
    # Without these rows, the class balance is different.
    weights[:100] = ~y[:100]
    for estimator, labels in ((ps.Classifier(class_weight="balanced"), y), (ps.Regressor(), x[:, 0] + 3)):
        estimator.set_params(batch_size=0, epochs=50)
        all_rows = clone(estimator).fit(kind(x), labels, sample_weight=weights).model_.theta
        kept = clone(estimator).fit(kind(x[weights > 0]), labels[weights > 0]).model_.theta
        np.testing.assert_allclose(all_rows["w"], kept["w"], rtol=1e-6, atol=1e-7)


def test_the_trained_model_predicts_like_its_estimator(tmp_path: Path) -> None:
    x, y = make_regression(100, 3, noise=1.0, random_state=0)
    prices, names = 1e6 + 1e4 * y, np.where(y > 0, "high", "low")
    for estimator, labels in ((ps.Regressor(), prices), (ps.Regressor([8]), prices), (ps.Classifier(), names)):
        estimator.fit(x, labels).model_.save(tmp_path / "saved")
        np.testing.assert_array_equal(ps.load(tmp_path / "saved").predict(x), estimator.predict(x))
    assert ps.Regressor().fit(x, prices).score(x, prices) > 0.99


@pytest.mark.parametrize("estimator", [ps.Classifier(missing="mean"), ps.Regressor(missing="drop")])
def test_empty_labels_are_named(estimator: Any) -> None:
    y = np.array([1.0, 2.0, np.nan, 2.0])
    labels: list[Any] = [y] if isinstance(estimator, ps.Regressor) else [y, np.array(["a", None, "b", "a"], object)]
    for each in labels:
        with pytest.raises(ValueError, match=r"empty \(NaN\) in 1 of 4 rows|contains NaN"):
            estimator.fit(np.eye(4), each)


@pytest.mark.long
def test_partial_fit_and_warm_start_continue_training() -> None:
    x, y = make_regression(300, 5, noise=1.0, random_state=0)
    parts = ps.Regressor()
    for _ in range(15):
        for part in (slice(0, 150), slice(150, 300)):
            parts.partial_fit(csr_matrix(x[part]), y[part])
    assert parts.score(x, y) > 0.9
    warm = ps.Regressor(warm_start=True, epochs=20).fit(x, y)
    first = warm.loss_curve_[0]
    assert warm.fit(x, y).loss_curve_[0] < first / 2
    labels = np.where(y > 0, "high", "low")
    classifier = ps.Classifier().partial_fit(x[labels == "low"], labels[labels == "low"], classes=["low", "high"])
    for _ in range(10):
        classifier.partial_fit(x, labels)
    assert classifier.score(x, labels) > 0.9


def test_a_custom_model_works_as_an_estimator() -> None:
    class Absolute:
        def init(self, _rng: Any, batch: Any) -> dict[str, Any]:
            return {"w": np.zeros(batch.x.shape[1]), "b": np.zeros(1)}

        def predict(self, params: Any, batch: Any) -> Any:
            return batch.x @ params["w"] + params["b"]

        def loss(self, params: Any, batch: Any) -> Any:
            return np.mean(np.abs(self.predict(params, batch) - batch.y))

    x, y = make_regression(200, 3, noise=1.0, random_state=0)
    y[::10] += 5000
    model = ps.Regressor(model=Absolute(), learning_rate=20.0).fit(x, y)
    assert np.median(np.abs(model.predict(x) - y)) < 5


def test_a_warm_start_keeps_its_classes() -> None:
    x = np.random.default_rng(0).normal(size=(200, 3))
    y = np.select([x[:, 0] > 0.5, x[:, 1] > 0], ["b", "c"], "a")
    warm = ps.Classifier(warm_start=True).fit(x, y).fit(x[y != "b"], y[y != "b"])
    assert warm.classes_.tolist() == ["a", "b", "c"]
    assert warm.score(x[y != "b"], y[y != "b"]) > 0.95
    with pytest.raises(ValueError, match=r"the label 'd', which is not among the known classes .* a new estimator"):
        warm.fit(x, np.where(y == "b", "d", y))


@pytest.mark.long
def test_the_decision_function_matches_scikit_learn() -> None:
    for x, y in (load_breast_cancer(return_X_y=True), load_iris(return_X_y=True)):
        ours, known = ps.Classifier(), make_pipeline(StandardScaler(), LogisticRegression(tol=1e-8, max_iter=1000))
        expected = known.fit(x, y).decision_function(x)
        if expected.ndim == 2:
            # Only differences between classes matter.
            expected = known.predict_log_proba(x)
        np.testing.assert_allclose(ours.fit(x, y).decision_function(x), expected, atol=1e-2)
    x, y = load_breast_cancer(return_X_y=True)
    assert CalibratedClassifierCV(ps.Classifier([8]), cv=3).fit(x, y).score(x, y) > 0.95
    assert np.isfinite(ps.Classifier([8]).fit(x, y).decision_function(1e6 * x)).all()


@pytest.mark.long
@pytest.mark.parametrize("class_weight", [None, "balanced", {"high": 3, "low": 1}])
def test_validation_takes_text_and_class_weights(class_weight: Any) -> None:
    x, y = shifts(400)
    y[::9] = "low"
    model = ps.Classifier([8], epochs=1000, early_stopping=3, class_weight=class_weight)
    model.fit(x[:200], y[:200], eval_set=[(x[200:], y[200:])])
    losses = [scores["loss"] for scores in model.validation_scores_]
    assert len(losses) < 1000
    assert losses.index(min(losses)) == len(losses) - 4
    of_class = {"high": 1.0, "low": 1.0} if class_weight is None else class_weight
    if class_weight == "balanced":
        of_class = {name: 1 / (y[:200] == name).sum() for name in ("high", "low")}
    weights = [of_class[name] for name in y[200:]]
    # The model has the parameters of the best validation.
    assert log_loss(y[200:], model.predict_proba(x[200:]), sample_weight=weights) == pytest.approx(
        min(losses), rel=1e-5
    )


def test_regression_validation_scores_are_in_the_unit_of_the_labels() -> None:
    x, y = load_diabetes(return_X_y=True, as_frame=True)
    model = ps.Regressor([16], epochs=500, early_stopping=5).fit(x[:350], y[:350], eval_set=(x[350:], y[350:]))
    best = min(model.validation_scores_, key=lambda scores: scores["loss"])
    assert best["rmse"] == pytest.approx(root_mean_squared_error(y[350:], model.predict(x[350:])), rel=1e-5)
    assert best["r2"] == pytest.approx(model.score(x[350:], y[350:]), rel=1e-5)


@pytest.mark.parametrize("estimator", [ps.Classifier(), ps.Regressor()])
def test_early_stopping_holds_out_a_tenth_of_the_rows(estimator: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    found: list[Any] = []

    def train(*arguments: Any, validation: Any, **settings: Any) -> Any:
        found.append((arguments[1], validation))
        return ps.train(*arguments, validation=validation, **settings)

    monkeypatch.setattr("paramserver.estimators.scikit_learn.train", train)
    x = np.random.default_rng(0).normal(size=(200, 2))
    # Class 2 is rare, and the only row of class 3 must be learnt.
    y = np.select([np.arange(200) < 100, np.arange(200) < 180, np.arange(200) < 199], [0, 1, 2], 3)
    clone(estimator).set_params(early_stopping=5).fit(x, y, sample_weight=x[:, 0] ** 2)
    (learnt, held) = found[0]
    assert len(held[0]) == 20
    np.testing.assert_array_equal(np.sort(np.vstack([learnt[0], held[0]]), axis=0), np.sort(x, axis=0))
    for rows in (learnt, held):
        np.testing.assert_array_equal(rows[2], rows[0][:, 0] ** 2)
    if isinstance(estimator, ps.Classifier):
        assert np.bincount(held[1]).tolist() == [10, 8, 2]


def test_impossible_validation_is_refused() -> None:
    x, y = shifts()
    for settings, arguments, message in (
        ({"early_stopping": True}, {}, "early_stopping is True; a number"),
        ({"settings": {"validation": (x, y)}}, {}, "give validation data to fit"),
        ({}, {"eval_set": [(x, y), (x, y)]}, "not a pair"),
        ({}, {"eval_set": (x, np.where(y == "low", "lower", y))}, "label 'lower', which y does not have"),
    ):
        with pytest.raises(ValueError, match=message):
            ps.Classifier(**settings).fit(x, y, **arguments)
    with pytest.raises(ValueError, match="4 rows are too few"):
        ps.Classifier(early_stopping=3).fit(x[:4], ["a", "b", "a", "b"])


def test_a_linear_regression_has_the_coefficients_of_scikit_learn() -> None:
    x, y = load_diabetes(return_X_y=True, as_frame=True)
    model, known = ps.Regressor(l2=0).fit(x, y), LinearRegression().fit(x, y)
    np.testing.assert_allclose(model.coef_, known.coef_, rtol=1e-3)
    assert model.intercept_ == pytest.approx(known.intercept_)
    found = model.model_.coefficients
    assert [*found.index] == [*x.columns, "intercept"]
    np.testing.assert_array_equal(found, [*model.coef_, model.intercept_])


def test_ignored_columns_do_not_affect_the_model() -> None:
    x = pd.DataFrame({"id": np.arange(40) * 7 % 11, "size": np.linspace(0, 1, 40)})
    y = 2 * x["size"] + x["id"]
    ignoring, without = ps.Regressor(ignore=["id"]).fit(x, y), ps.Regressor().fit(x[["size"]], y)
    np.testing.assert_allclose(ignoring.predict(x.assign(id=0)), without.predict(x[["size"]]), rtol=1e-5)
