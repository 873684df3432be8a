"""`sys.exit` in the user's signal handler ends the program, wherever the signal arrives."""

from __future__ import annotations

import itertools
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import paramserver as ps
from paramserver.server.partition.update import Updater
from paramserver.training.in_process.direct_steps import DirectSteps
from paramserver.worker.session import WorkerSession


@pytest.fixture(params=["SIGTERM", "SIGUSR1"])
def number(request: pytest.FixtureRequest) -> Iterator[int]:
    number = signal.Signals[request.param]
    former = signal.signal(number, lambda *_: sys.exit(7))
    yield int(number)
    signal.signal(number, former)


def train(model: str = "linear_regression", **settings: Any) -> ps.Result:
    return ps.train(model, "builtin:linear", workers=0, optimizer="adam", steps=20, **settings)


@pytest.mark.parametrize(
    ("owner", "method", "call"),
    [
        (WorkerSession, "_on_stats", 0),
        (DirectSteps, "compute", 0),
        (DirectSteps, "_gradient", 30),
        (Updater, "apply", 9),
    ],
)
def test_training_ends_and_continues_later_with_the_same_bits(
    number: int, owner: type, method: str, call: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    original = getattr(owner, method)
    calls = itertools.count()

    def with_signal(*arguments: Any, **named: Any) -> Any:
        if next(calls) == call:
            signal.raise_signal(number)
        return original(*arguments, **named)

    monkeypatch.setattr(owner, method, with_signal)
    with pytest.raises(SystemExit) as ended:
        train(run=tmp_path / "run")
    assert ended.value.code == 7
    continued = train(run=tmp_path / "run")
    if owner is Updater:
        assert next(calls) == 20, "no update is repeated"
    assert continued.theta_sha256 == train().theta_sha256


def test_the_exit_is_not_taken_for_the_end_of_a_file_that_is_being_loaded(number: int, tmp_path: Path) -> None:
    (tmp_path / "slow.py").write_text(f"import signal\nclass Model: ...\nsignal.raise_signal({number})\n")
    with pytest.raises(SystemExit) as ended:
        train("slow.py:Model", base=tmp_path)
    assert ended.value.code == 7
