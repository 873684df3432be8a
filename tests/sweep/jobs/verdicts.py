"""Trains a case, and names its faults.

- `crash`: an exception that is not paramserver's own.
- `diverged`: training has diverged, although the user has left the learning rate to us.
- `failed`: any other error after training began.
- `poor`: the model is far from scikit-learn's, and has no warning.
- `overfit`: the model is worse than a constant on new rows, and has no warning.
- `alarm`: a good model has a warning.
- `number`: a reported number is not true of the returned θ.
- `differs`: two ways of training the same model disagree.
- `resume`: a stopped or extended run is not bit-identical to an uninterrupted one.
"""

from __future__ import annotations

import traceback
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal

import numpy as np

import paramserver as ps
from paramserver.client.connection.updates import Update
from paramserver.server.engine.health.result_warnings import DIVERGED
from tests.sweep.jobs import checks
from tests.sweep.jobs.cases import Case
from tests.sweep.jobs.problem import Problem
from tests.sweep.jobs.ways import Workspace, check_other_ways, train

#: A longer job is stopped, and counted as too long.
MAX_STEPS = 5000
#: Beyond this gap, probabilities are rounded to 0, so the true loss cannot be computed from them.
MAX_CHECKED_GAP = 10


@dataclass(frozen=True)
class Verdict:
    case: Case
    outcome: Literal["trained", "refused", "error", "too long"]
    faults: list[str]
    details: dict[str, Any]


def judge(case: Case, workspace: Workspace) -> Verdict:
    """Train a case, and run all checks that apply to it."""
    with TemporaryDirectory(dir=workspace.folder) as folder, np.errstate(all="ignore"):
        try:
            return _train_and_judge(Problem(case, Path(folder)), workspace)
        except Exception:
            return Verdict(case, "error", ["crash"], {"error": traceback.format_exc()})


def shrink(verdict: Verdict, workspace: Workspace) -> Verdict:
    """Leave out each setting that the first fault does not need."""
    fault = verdict.faults[0]
    for setting in verdict.case.drawn:
        others = list(verdict.case.drawn)
        others.remove(setting)
        smaller = judge(replace(verdict.case, drawn=others), workspace)
        if fault in smaller.faults:
            verdict = smaller
    return verdict


def _train_and_judge(problem: Problem, workspace: Workspace) -> Verdict:
    step = 0

    def is_too_long(update: Update) -> bool:
        nonlocal step
        step = update.step
        return step > MAX_STEPS

    try:
        result = train(problem, workspace, is_too_long)
    except ps.ParamserverError as error:
        return _judge_error(problem.case, error, step)
    if result.steps > MAX_STEPS:
        return Verdict(problem.case, "too long", [], {})
    return _judge_result(problem, result, workspace)


def _judge_error(case: Case, error: ps.ParamserverError, step: int) -> Verdict:
    details = {"error": str(error)}
    if isinstance(error, ps.RequestError) and not step:
        return Verdict(case, "refused", [], details)
    if DIVERGED not in str(error):
        return Verdict(case, "error", ["failed"], details)
    return Verdict(case, "error", [] if "learning_rate" in case.settings else ["diverged"], details)


def _judge_result(problem: Problem, result: ps.Result, workspace: Workspace) -> Verdict:
    reference = problem.reference
    predicted = checks.predict(result, problem.new)
    true_loss = reference.loss(problem.old_rows, checks.predict(result, problem.old))
    gaps = reference.gaps([true_loss, reference.loss(problem.new_rows, predicted)])
    holds = dict(checks.check_quality(problem, result, gaps))
    if "learning_rate" not in problem.keywords:
        holds["diverged"] = not any(DIVERGED in note for note in result.data.notes)
    if max(gaps) < MAX_CHECKED_GAP:
        holds.update(checks.check_loss(problem, result, true_loss))
        holds.update(checks.check_scores(problem, result, predicted))
        holds.update(checks.check_weights(problem, result, predicted))
    holds.update(checks.check_saved(problem, result, predicted))
    holds.update(check_other_ways(problem, result, workspace))
    losses = {"reported": result.loss, "true": true_loss}
    details = {
        "checks": [*holds],
        "gaps": gaps,
        "loss": losses | {"best": float(reference.best[0]), "constant": float(reference.constant[0])},
        "optimizer": result.optimizer,
        "learning_rate": result.job.optimizer.learning_rate,
        "steps": result.steps,
        "reason": result.reason,
        "notes": result.data.notes,
        "hash": result.theta_sha256,
    }
    return Verdict(problem.case, "trained", [name for name in holds if not holds[name]], details)
