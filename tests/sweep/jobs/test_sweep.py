"""The first seeds of the sweep, and whether it notices a fault. `make sweep` runs more seeds."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

import paramserver as ps
from paramserver.server.engine.health.result_warnings import DIVERGED
from tests.sweep.jobs import verdicts
from tests.sweep.jobs.cases import MODELS, SUITABLE, Case, Keywords, draw
from tests.sweep.jobs.rates import report
from tests.sweep.jobs.reference import Reference
from tests.sweep.jobs.verdicts import Verdict, judge, shrink
from tests.sweep.jobs.ways import Workspace, train

pytestmark = pytest.mark.ci


@pytest.fixture(scope="module")
def workspace(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Workspace]:
    with ExitStack() as stack:
        yield Workspace(tmp_path_factory.mktemp("sweep"), stack)


def case(*drawn: Keywords, way: str = "here") -> Case:
    return Case(0, "linear_regression", "diabetes", "raw", "csv", way, [*drawn])


def with_notes(result: ps.Result, *notes: str) -> ps.Result:
    return replace(result, data=replace(result.data, notes=notes))


@pytest.mark.parametrize("seed", range(16))
def test_a_job_gives_a_good_model_or_says_that_it_did_not(seed: int, workspace: Workspace) -> None:
    verdict = judge(draw(seed), workspace)
    assert not verdict.faults, verdict
    assert verdict.outcome != "too long"


@pytest.mark.parametrize("data", sorted({data for names in MODELS.values() for data in names}))
def test_the_reference_is_clearly_better_than_a_constant(data: str) -> None:
    reference = Reference(data, {})
    assert all(reference.best < 0.9 * reference.constant)


ADAM = {"optimizer": "adam", "learning_rate": 0.05, "steps": 100, "batch_size": 0}
TOO_SLOW = ADAM | {"learning_rate": 1e-6}


@pytest.mark.parametrize(
    ("drawn", "falsify", "faults"),
    [
        (case(ADAM), with_notes, []),
        (case(ADAM), lambda result: with_notes(result, "no better than a constant"), ["alarm"]),
        (case(TOO_SLOW), with_notes, ["poor"]),
        (case(TOO_SLOW), lambda result: with_notes(result, "still falling at the end"), []),
        (
            case(TOO_SLOW, {"target_loss": SUITABLE}),
            lambda result: replace(with_notes(result), cause="target"),
            ["poor", "number:target"],
        ),
        (case(), lambda result: replace(result, final_loss=0.8 * result.loss), ["number:loss"]),
        (case({"test": SUITABLE}), lambda result: replace(result, metrics={"test_r2": 0.9}), ["number:test"]),
        (case(way="resume"), lambda result: replace(result, final_loss=1.001 * result.loss), ["resume:stopped"]),
        (case(), Mock(side_effect=KeyError("w")), ["crash"]),
        (case(), Mock(side_effect=ps.JobFailed("no workers")), ["failed"]),
        (case(), Mock(side_effect=ps.JobFailed(DIVERGED)), ["diverged"]),
        (case(ADAM), Mock(side_effect=ps.JobFailed(DIVERGED)), []),
    ],
)
def test_a_falsified_result_is_noticed(
    drawn: Case,
    falsify: Callable[[ps.Result], Any],
    faults: list[str],
    workspace: Workspace,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(verdicts, "train", lambda *arguments: falsify(train(*arguments)))
    verdict = judge(drawn, workspace)
    assert verdict.faults == faults, verdict.details


def test_shrinking_keeps_only_the_setting_at_fault(workspace: Workspace, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(verdicts, "train", lambda *arguments: with_notes(train(*arguments)))
    verdict = judge(case({"shards": 2}, TOO_SLOW, {"dtype": "float64"}), workspace)
    assert shrink(verdict, workspace).case.drawn == [TOO_SLOW]


@pytest.mark.parametrize(("fault", "allowed"), [("number:loss", 0), ("differs:load", 0), ("poor", 1), ("alarm", 2)])
def test_the_sweep_fails_beyond_a_limit_and_counts_long_jobs_apart(
    fault: str, allowed: int, capsys: pytest.CaptureFixture[str]
) -> None:
    good = Verdict(case(), "trained", [], {})
    bad = replace(good, faults=[fault])
    long = replace(good, outcome="too long")
    assert report([good] * (100 - allowed) + [bad] * allowed)
    assert not report([good] * (99 - allowed) + [bad] * (allowed + 1) + [long] * 900)
    assert "steps: 900" in capsys.readouterr().out
