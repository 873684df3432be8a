"""L-BFGS against the minimum that scikit-learn or a direct solver finds."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from sklearn.datasets import load_breast_cancer, load_wine
from sklearn.linear_model import LogisticRegression, PoissonRegressor, Ridge

from paramserver.server.partition.optimizers import StepInfo, make_optimizer
from paramserver.server.partition.optimizers.lbfgs import outcome as search_outcome
from paramserver.wire.job.optimizer_section import OptimizerSection
from paramserver.wire.tensors.layout import Array

Loss = Callable[[Array], tuple[float, Array]]

ROWS = 600


def squared(x: Array, y: Array, l2: float = 0.0, weights: Array | float = 1.0) -> Loss:
    """Return the mean squared error of x · θ[:-1] + θ[-1], with its gradient, computed in the dtype of x."""

    def loss(theta: Array) -> tuple[float, Array]:
        w, residual = theta[:-1], x @ theta[:-1] + theta[-1] - y
        slope = 2 * weights * residual / len(y)
        value = np.mean(weights * residual**2) + l2 * w @ w
        return float(value), np.append(x.T @ slope + 2 * l2 * w, slope.sum())

    return loss


def softmax(x: Array, y: Array, l2: float, classes: int) -> Loss:
    """Return the mean cross-entropy of x · w + b, with its gradient."""

    def loss(theta: Array) -> tuple[float, Array]:
        w, b = theta[:-classes].reshape(-1, classes), theta[-classes:]
        scores = x @ w + b
        scores -= scores.max(axis=1, keepdims=True)
        logs = scores - np.log(np.exp(scores).sum(axis=1, keepdims=True))
        slope = (np.exp(logs) - np.eye(classes, dtype=x.dtype)[y]) / len(y)
        value = -np.mean(logs[np.arange(len(y)), y]) + l2 * np.sum(w * w)
        return float(value), np.append((x.T @ slope + 2 * l2 * w).ravel(), slope.sum(axis=0))

    return loss


def search(
    loss: Loss, size: int, dtype: str = "float64", most: int = 1000, start: Array | float = 0.0
) -> tuple[Array, str, list[float]]:
    """Return the best θ, why the search ended, and the loss of every round."""
    optimizer = make_optimizer(OptimizerSection(name="lbfgs"))
    theta, losses = np.full(size, start, dtype), []
    state = optimizer.init(size, dtype)
    while not (outcome := search_outcome(state)) and len(losses) < most:
        value, gradient = loss(theta)
        losses.append(value)
        step = StepInfo(len(losses), 0.1, value)
        optimizer.update(theta, gradient, state, step, np.empty(0))
    return state.point, outcome.reason if outcome else "", losses


def powers(standardised: bool = True) -> tuple[Array, Array]:
    """Return the powers 1 to 7 of a column, and a sine of it with noise."""
    chance = np.random.default_rng(0)
    column = chance.uniform(0, 10, ROWS)
    x = column[:, None] ** np.arange(1, 8)
    return (x - x.mean(0)) / x.std(0) if standardised else x, np.sin(column) + chance.normal(scale=0.1, size=ROWS)


def least_squares(x: Array, y: Array) -> float:
    whole = np.column_stack([x, np.ones(len(y))])
    return float(np.mean((whole @ np.linalg.lstsq(whole, y, rcond=None)[0] - y) ** 2))


@pytest.mark.parametrize(
    ("labels", "standardised"),
    [
        (lambda y: y, True),
        (lambda y: y, False),
        # Times in seconds since 1970: almost all of the first loss and gradient are those of the intercept.
        (lambda y: 1.6e9 + 1e4 * y, True),
    ],
    ids=["standardised", "as it is", "far from zero"],
)
def test_nearly_dependent_features_reach_the_least_squares(
    labels: Callable[[Array], Array], standardised: bool
) -> None:
    x, y = powers(standardised)
    theta, outcome, losses = search(squared(x, labels(y)), 8)
    assert squared(x, labels(y))(theta)[0] == pytest.approx(least_squares(x, labels(y)), rel=1e-7)
    assert outcome == f"converged after {len(losses)} steps of lbfgs"
    assert len(losses) < 60


def test_an_exact_fit_ends_at_the_rounding_errors() -> None:
    x, _ = powers()
    y = x @ np.arange(7.0) + 3
    theta, outcome, losses = search(squared(x, y), 8)
    assert squared(x, y)(theta)[0] < 1e-24 * losses[0]
    assert outcome.startswith("converged")
    assert len(losses) < 60


def test_the_weights_of_rows_count() -> None:
    x, y = powers()
    weights = np.random.default_rng(1).integers(0, 4, ROWS).astype(float)
    theta, _, _ = search(squared(x[:, :3], y, 0.01, weights), 4)
    # Our loss is a mean over the rows, while scikit-learn adds its penalty to the sum.
    expected = Ridge(alpha=0.01 * ROWS, tol=1e-12).fit(x[:, :3], y, weights)
    np.testing.assert_allclose(theta, [*expected.coef_, expected.intercept_], rtol=1e-5)


@pytest.mark.parametrize("classes", [2, 3])
def test_separable_classes_with_a_penalty_have_one_minimum(classes: int) -> None:
    x = np.random.default_rng(2).normal(size=(ROWS, 5))
    y = np.digitize(x[:, 0] + x[:, 1], [0.0, 1.0][: classes - 1])
    loss, l2 = softmax(x, y, 1e-3, classes), 1e-3
    theta, outcome, losses = search(loss, 6 * classes)
    # For two classes, scikit-learn has one score, of which each class here gets half: the penalty is half as large.
    penalty = l2 if classes == 2 else 2 * l2
    # Equal weights have the effect of `C`, which scikit-learn 1.10 has deprecated.
    weights = np.full(ROWS, 1 / (penalty * ROWS))
    expected = LogisticRegression(tol=1e-10, max_iter=10_000).fit(x, y, weights)
    w, b = expected.coef_.T, expected.intercept_
    if classes == 2:
        w, b = np.hstack([-w, w]) / 2, np.append(-b, b) / 2
    assert loss(theta)[0] == pytest.approx(loss(np.append(w.ravel(), b))[0], rel=1e-7)
    assert outcome.startswith("converged")
    assert len(losses) < 60


def test_float32_gets_as_close_as_rounding_allows() -> None:
    x, y = (values.astype(np.float32) for values in powers())
    theta, _, losses = search(squared(x[:, :4], y), 5, "float32")
    exact = squared(x[:, :4].astype(np.float64), y.astype(np.float64))
    assert exact(theta)[0] == pytest.approx(least_squares(x[:, :4], y), rel=1e-4)
    assert len(losses) < 60


def test_the_best_theta_always_has_the_lowest_loss_so_far() -> None:
    x, y = powers(standardised=False)
    loss = squared(x, y)
    for rounds in range(1, 25):
        theta, _, losses = search(loss, 8, most=rounds)
        assert loss(theta)[0] == min(losses)


def test_the_line_search_backtracks_when_the_loss_overflows() -> None:
    """A Poisson regression whose first gradient is short, so that the first trial is long."""
    x, y = np.random.default_rng(3).normal(size=(3000, 2)), np.ones(3000)
    y[0] = 2

    def loss(theta: Array) -> tuple[float, Array]:
        scores = x @ theta[:2] + theta[2]
        if scores.max() > 700:
            return np.inf, np.zeros(3)
        slope = (np.exp(scores) - y) / len(y)
        return float(np.mean(np.exp(scores) - y * scores)), np.append(x.T @ slope, slope.sum())

    theta, outcome, losses = search(loss, 3)
    assert np.inf in losses
    assert outcome.startswith("converged")
    expected = PoissonRegressor(alpha=0, tol=1e-10).fit(x, y)
    np.testing.assert_allclose(theta, [*expected.coef_, expected.intercept_], rtol=1e-4)


def test_a_wrong_gradient_is_not_reported_as_convergence() -> None:
    x, y = powers()
    right = squared(x, y)

    def wrong(theta: Array) -> tuple[float, Array]:
        value, gradient = right(theta)
        return value, -gradient

    _, outcome, losses = search(wrong, 8)
    assert outcome == f"stopped after {len(losses)} steps, because the search made little progress"


def test_gradients_of_mini_batches_are_not_reported_as_convergence() -> None:
    x, y = load_wine(return_X_y=True)
    rng = np.random.default_rng(0)

    def noisy(theta: Array) -> tuple[float, Array]:
        rows = rng.integers(len(y), size=32)
        return squared(x, y)(theta)[0], squared(x[rows], y[rows])(theta)[1]

    for _ in range(4):
        assert not search(noisy, 14, most=300)[1].startswith("converged")


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_flat_steps_on_unscaled_features_do_not_end_the_search(dtype: str) -> None:
    x, y = load_breast_cancer(return_X_y=True)
    theta, outcome, _ = search(squared(x.astype(dtype), y.astype(dtype)), 31, dtype, most=5000)
    assert squared(x, y)(theta)[0] == pytest.approx(least_squares(x, y), rel=1e-3)
    assert outcome.startswith("converged")


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("is_exact", [False, True])
def test_a_search_that_starts_at_the_least_squares_converges(dtype: str, is_exact: bool) -> None:
    x, y = load_wine(return_X_y=True)
    whole = np.column_stack([x, np.ones(len(y))])
    if is_exact:
        y = whole @ np.linspace(1, 2, 14)
    best = np.linalg.lstsq(whole, y, rcond=None)[0]
    theta, outcome, _ = search(squared(x.astype(dtype), y.astype(dtype)), 14, dtype, start=best)
    assert outcome.startswith("converged")
    np.testing.assert_allclose(theta, best, rtol=1e-2)


def test_at_the_minimum_one_round_is_enough() -> None:
    theta, outcome, _ = search(lambda theta: (float(theta @ theta), 2 * theta), 3)
    assert (theta.tolist(), outcome) == ([0, 0, 0], "converged after 1 step of lbfgs")


def test_lbfgs_continues_from_a_copy_of_its_state_with_the_same_bits() -> None:
    optimizer: Any = make_optimizer(OptimizerSection(name="lbfgs"))
    loss, theta, state = squared(*powers()), np.zeros(8), optimizer.init(8, "float64")
    found = []
    for number in range(1, 40):
        value, gradient = loss(theta)
        # The state as a snapshot stores it: flat vectors by name.
        state = type(state)(**{name: array.copy() for name, array in state._asdict().items()})
        optimizer.update(theta, gradient, state, StepInfo(number, 0.1, value), np.empty(0))
        found.append(theta.copy())
    _, _, losses = search(loss, 8)
    assert [loss(each)[0] for each in found[: len(losses) - 1]] == losses[1:]
