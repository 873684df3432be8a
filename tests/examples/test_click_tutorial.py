"""The tutorial docs/clicks.md runs as it is printed."""

from __future__ import annotations

import re
import runpy
import shlex
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import log_loss

from paramserver.cli import main

ROOT = Path(__file__).parents[2]


@pytest.mark.long
def test_the_commands_and_the_python_lines_give_the_same_predictions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    page = (ROOT / "docs/clicks.md").read_text(encoding="utf-8")

    def blocks(language: str) -> list[str]:
        return re.findall(f"```{language}\n(.*?)```", page, re.DOTALL)

    monkeypatch.chdir(tmp_path)
    [job] = blocks("toml")
    update = job.replace("day-7", "day-8").replace("day-[1-6]", "day-7")
    Path("clicks.toml").write_text(job, encoding="utf-8")
    Path("update.toml").write_text(update.replace("[task]", '[task]\nstart = "runs/day-6"'), encoding="utf-8")
    lines = "".join(blocks("console")).splitlines()
    for program, *arguments in (shlex.split(line[2:]) for line in lines if line.startswith("$ ")):
        if program == "python":
            monkeypatch.setattr(sys, "argv", arguments)
            runpy.run_path(str(ROOT / arguments[0]))
        else:
            with pytest.raises(SystemExit, match="0"):
                main(arguments)
    output = "".join(capfd.readouterr())
    for line in lines:
        if not line.startswith(("$ ", "…")):
            # The last digits differ between processors.
            assert re.sub(r"(\.\d\d)\d+$", r"\1", line) in output

    names: dict[str, np.ndarray] = {}
    exec("".join(blocks("python")), names)
    probabilities = pd.read_csv("predictions.csv")["1"]
    np.testing.assert_allclose(names["probabilities"], probabilities, atol=1e-6)
    clicked = pd.read_csv("log/day-8.csv")["clicked"]
    assert log_loss(clicked, probabilities) < log_loss(clicked, np.full(len(clicked), clicked.mean())) - 0.02
