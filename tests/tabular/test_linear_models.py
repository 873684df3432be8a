"""Linear models with default settings, compared with scikit-learn."""

from __future__ import annotations

import subprocess
import sys
from typing import Any

import numpy as np
import pandas as pd
import pytest
from sklearn.compose import make_column_transformer
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

import paramserver as ps
from paramserver.server.partition.optimizers import StepInfo, make_optimizer
from paramserver.server.partition.optimizers.lbfgs import outcome as search_outcome
from paramserver.wire.job.optimizer_section import OptimizerSection

ROWS, SHOPS = 4000, 700


@pytest.fixture(scope="module")
def sales() -> pd.DataFrame:
    """Return a table with 700 categories of unequal frequency, each of which affects the label."""
    rng = np.random.default_rng(0)
    shop = np.append(np.arange(SHOPS), (rng.random(ROWS - SHOPS) ** 2 * SHOPS).astype(int))
    # No category occurs only once, which would count as rare.
    shop = np.tile(shop, 2)
    size = rng.normal(170, 9, 2 * ROWS)
    amount = rng.normal(size=SHOPS)[shop] + (size - 170) / 9 + rng.normal(size=2 * ROWS)
    sizes = np.array(["small", "medium", "large"])[np.digitize(amount, [-1, 1])]
    return pd.DataFrame({"shop": shop.astype(str), "size": size, "sold": amount > 0, "class": sizes, "amount": amount})


def pipeline(model: Any) -> Any:
    return make_pipeline(make_column_transformer((OneHotEncoder(), ["shop"]), (StandardScaler(), ["size"])), model)


@pytest.mark.long
@pytest.mark.parametrize("label", ["sold", "class"])
def test_hundreds_of_categories_and_several_classes_match_scikit_learn(sales: pd.DataFrame, label: str) -> None:
    x = sales[["shop", "size"]]
    expected = pipeline(LogisticRegression(tol=1e-8, max_iter=10_000)).fit(x, sales[label])
    result = ps.train("logistic_regression", sales[["shop", "size", label]], label=label, workers=0)
    np.testing.assert_allclose(result.predict_proba(x), expected.predict_proba(x), atol=1e-3)
    assert len(result.coefficients) == SHOPS + 2
    # An unseen category has no effect.
    new = pd.DataFrame({"shop": ["new"], "size": [170.0]})
    assert np.isfinite(result.predict_proba(new)).all()


def test_regression_weights_match_scikit_learn(sales: pd.DataFrame) -> None:
    expected = pipeline(Ridge(alpha=0.001)).fit(sales[["shop", "size"]], sales["amount"] + 1e4)
    table = sales[["shop", "size"]].assign(amount=sales["amount"] + 1e4)
    result = ps.train("linear_regression", table, label="amount", workers=0)
    found = result.coefficients.drop(["size", "intercept"]).to_numpy()
    # Every row has one shop, so a constant can move between their weights and the intercept at hardly any cost.
    assert found == pytest.approx(expected[-1].coef_[:-1], abs=0.05)
    centred = expected[-1].coef_[:-1] - expected[-1].coef_[:-1].mean()
    # Their standard errors are up to 0.7.
    assert found - found.mean() == pytest.approx(centred, abs=0.02)


@pytest.mark.long
def test_rare_features_need_few_steps_if_their_curvature_is_known() -> None:
    rng = np.random.default_rng(0)
    x = (rng.random((500, 40)) < np.geomspace(0.001, 1, 40)) * np.geomspace(1, 100, 40)
    y, l2 = x @ rng.normal(size=40), 1e-6

    def steps(has_curvature: bool) -> int:
        optimizer = make_optimizer(OptimizerSection(name="lbfgs", curvature=has_curvature))
        theta, state, count = np.zeros(40), optimizer.init(40, "float64"), 0
        while not search_outcome(state):
            residual, count = x @ theta - y, count + 1
            gradient = 2 * x.T @ residual / 500 + 2 * l2 * theta
            if has_curvature and count == 1:
                gradient = 2 * np.mean(x**2, axis=0) + 2 * l2
            loss = float(np.mean(residual**2) + l2 * theta @ theta)
            optimizer.update(theta, gradient, state, StepInfo(count, 0.1, loss), np.empty(0))
        exact = np.linalg.solve(x.T @ x / 500 + l2 * np.eye(40), x.T @ y / 500)
        seen = np.flatnonzero(x.any(axis=0))
        assert state.point[seen] == pytest.approx(exact[seen], abs=0.02)
        return count

    assert steps(True) < steps(False) / 2


@pytest.mark.long
def test_reading_a_csv_file_or_arrays_does_not_import_pandas(tmp_path: Any) -> None:
    (tmp_path / "table.csv").write_text("a,b,c,y\nx,1,2024-01-01,1\ny,,2024-01-02,0\nx,3,,1\n")
    program = (
        "import sys; from paramserver.tabular.readers.formats import open_source; import paramserver.worker.reconnect\n"
        "source = open_source('table.csv', label='y', allow_missing=True); source.read(0, 3)\n"
        "import numpy as np; np.savez('rows.npz', x=np.eye(3), y=np.arange(3)); open_source('rows.npz').read(0, 3)\n"
        "sys.exit('pandas' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_a_warm_start_at_the_minimum_converges(dtype: Any) -> None:
    rng = np.random.default_rng(0)
    x = rng.normal(size=(500, 3))
    y = x[:, 0] + rng.normal(size=500)
    first = ps.train("linear_regression", x, y, dtype=dtype, workers=0)
    again = ps.train("linear_regression", x, y, dtype=dtype, start=first, optimizer="lbfgs", workers=0)
    assert (first.cause, again.cause) == ("converged", "converged")


def test_validation_does_not_change_the_minimum() -> None:
    rng = np.random.default_rng(0)
    x = rng.normal(size=(500, 3))
    y = x[:, 0] + rng.logistic(size=500) > 0
    plain = ps.train("logistic_regression", x, y, workers=0)
    scored = ps.train("logistic_regression", x, y, validation=(x[:20], y[:20]), workers=0)
    assert scored.theta_sha256 == plain.theta_sha256
    assert scored.best is not None


@pytest.mark.exhaustive
@pytest.mark.parametrize("how", [{"epochs": 5}, {"batch_size": 64}, {"epochs": 20}, {"epochs": 20.0}])
def test_a_few_huge_values_of_a_feature_do_no_harm(how: dict[str, Any]) -> None:
    rng = np.random.default_rng(0)
    x = rng.normal(size=(4000, 3))
    y = x[:, 0] + 0.1 * rng.normal(size=4000)
    x[::400, 2] = 1000
    assert ps.Regressor(workers=0, **how).fit(x, y).score(x, y) > 0.9


def test_a_warm_start_finds_the_same_minimum() -> None:
    rng = np.random.default_rng(0)
    x = rng.normal(size=(500, 3))
    model = ps.Regressor(workers=0, warm_start=True).fit(x, x[:, 0] + rng.normal(size=500))
    y = x[:, 1] + rng.normal(size=500)
    assert model.fit(x, y).coef_ == pytest.approx(Ridge(alpha=0.001).fit(x, y).coef_, abs=1e-4)


def test_the_weights_of_categories_and_the_intercept_are_those_of_the_exact_minimum() -> None:
    rng = np.random.default_rng(0)
    table = pd.DataFrame(
        {"city": rng.choice([*"abcd"], 8000, p=[0.6, 0.3, 0.095, 0.005]), "age": rng.normal(size=8000)}
    )
    y = table.age + 2 * (table.city == "a") + rng.logistic(size=8000) > -1
    x = pd.get_dummies(table.city).assign(age=(table.age - table.age.mean()) / table.age.std(ddof=0))
    exact = LogisticRegression(solver="newton-cholesky", tol=1e-12).fit(x, y)
    found = ps.train("logistic_regression", (table, y), workers=0).theta["w"]
    assert found[:4] == pytest.approx(exact.coef_[0, :4], abs=2e-4)
    # At the minimum, the penalty has moved their mean into the intercept.
    assert found[:4].sum() == pytest.approx(0, abs=1e-12)
