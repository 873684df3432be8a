"""`progress=True`, `False` and lists of functions."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import paramserver as ps

DATA = np.linspace(-1, 1, 20).reshape(10, 2), np.arange(10.0)
GIVEN: dict[str, Any] = {"workers": 0, "steps": 50, "validation": DATA}


def test_true_writes_lines_to_stderr(capsys: pytest.CaptureFixture[str]) -> None:
    ps.train("linear_regression", DATA, progress=True, **GIVEN)
    out, lines = capsys.readouterr()
    assert out == ""
    assert "\r" not in lines
    assert lines.splitlines()[-1].startswith("done       step 50/50  loss ")
    assert "validation after epoch" in lines


@pytest.mark.long
def test_a_notebook_shows_progress_unless_it_is_false(monkeypatch: pytest.MonkeyPatch) -> None:
    shown: list[str] = []
    handle = SimpleNamespace(update=shown.append)
    display = SimpleNamespace(HTML=str, display=lambda content, **_: shown.append(content) or handle)
    shell = SimpleNamespace(get_ipython=lambda: SimpleNamespace(kernel=1), display=display)
    monkeypatch.setitem(sys.modules, "IPython", shell)
    monkeypatch.setattr("paramserver.training.progress.callbacks._DISPLAY_DELAY_S", 0)
    ps.train("linear_regression", DATA, progress=False, **GIVEN)
    assert not shown
    for progress in (None, True):
        shown.clear()
        ps.train("linear_regression", DATA, progress=progress, **GIVEN)
        assert "step 50/50" in shown[-1]
        assert shown[-1].count("validation after epoch") == 1


def test_every_function_of_a_list_gets_every_update_and_can_stop_the_run() -> None:
    steps: list[int] = []
    functions = [lambda update: update.step > 0, lambda update: steps.append(update.step)]
    result = ps.train("linear_regression", DATA, progress=functions, workers=0, steps=10**8, optimizer="sgd")
    assert result.status == "stopped"
    assert steps[-1] == result.steps > 0


@pytest.mark.parametrize("progress", [3, "yes", [True]])
def test_other_values_are_explained(progress: Any) -> None:
    with pytest.raises(ps.RequestError, match=r"progress is .*; True, False, a function or a list of functions"):
        ps.train("linear_regression", DATA, progress=progress)
