"""Checks a result against the reference: is the model good, and are the reported numbers true?"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, TypeAlias

import numpy as np
from scipy import special

import paramserver as ps
from tests.sweep.jobs.data import features
from tests.sweep.jobs.problem import Problem
from tests.sweep.jobs.reference import GOOD, POOR, Array

#: The name of each check, and whether it holds.
Checks: TypeAlias = Iterator[tuple[str, bool]]

QUALITY_WARNING = re.compile("diverged|has risen|than a constant|not found the minimum|still falling at")


def predict(model: Any, data: Any) -> Array:
    x = data[0] if isinstance(data, tuple) else data
    return np.asarray(model.predict_proba(x) if len(model.classes) else model.predict(x), float)


def check_quality(problem: Problem, result: ps.Result, gaps: list[float]) -> Checks:
    """A poor model must have a warning, and a good one must have none."""
    old_gap, new_gap = gaps
    is_warned = any(QUALITY_WARNING.search(note) for note in result.data.notes)
    is_search = result.optimizer == "lbfgs"
    yield "poor", is_warned or min(gaps) <= POOR
    yield "overfit", is_warned or old_gap > POOR or new_gap <= 1
    # L-BFGS promises the minimum, so it may warn about a model that is merely good.
    yield "alarm", not is_warned or max(gaps) > GOOD or is_search
    if is_search and problem.case.model != "mlp" and result.cause in ("converged", "stalled"):
        yield "poor:lbfgs", is_warned or "early_stopping" in problem.keywords or abs(old_gap) < 0.01


def check_loss(problem: Problem, result: ps.Result, true_loss: float) -> Checks:
    slack = 0.01 * float(problem.reference.constant[0])
    is_lower_bound = problem.reference.has_underflow(problem.old_rows, predict(result, problem.old))
    highest = np.inf if is_lower_bound else 1.1 * true_loss + slack
    yield "number:loss", result.loss is not None and 0.9 * true_loss - slack <= result.loss <= highest
    if result.cause == "target":
        yield "number:target", true_loss <= 1.1 * problem.keywords["target_loss"] + slack
    if result.cause == "missed_target":
        yield "number:target", true_loss > problem.keywords["target_loss"]


def check_scores(problem: Problem, result: ps.Result, predicted: Array) -> Checks:
    reports = {
        "evaluate": dict(result.evaluate(problem.new)),
        "test": {name.removeprefix("test_"): value for name, value in result.metrics.items()},
        "validation": dict(result.best.scores) if result.best else {},
    }
    for name, reported in reports.items():
        if reported or name in problem.keywords:
            true = problem.reference.scores(problem.new_rows, predicted, by_class=name == "validation")
            matches = [np.isclose(reported[key], true[key], rtol=0.02, atol=1e-3) for key in reported if key in true]
            yield f"number:{name}", bool(matches) and all(matches)


def check_weights(problem: Problem, result: ps.Result, predicted: Array) -> Checks:
    """The weights of a linear model must give its predictions, if all columns are numbers."""
    if result.theta.keys() != {"w", "b"} or "penguins" in problem.case.data:
        return
    x = problem.new_rows[[*result.data.columns]] if "label" in problem.keywords else features(problem.new_rows)
    expected = x.to_numpy() @ result.theta["w"] + result.theta["b"]
    if problem.reference.is_poisson:
        expected = np.exp(expected)
    elif expected.ndim == 2:
        expected = special.softmax(expected, axis=1)
    elif predicted.ndim == 2:
        expected = special.expit(np.column_stack([-expected, expected]))
    yield "differs:weights", np.allclose(expected, predicted, rtol=1e-3, atol=1e-3)


def check_saved(problem: Problem, result: ps.Result, predicted: Array) -> Checks:
    path = problem.folder / "saved"
    result.save(path)
    yield "differs:load", np.array_equal(predict(ps.load(path), problem.new), predicted, equal_nan=True)
