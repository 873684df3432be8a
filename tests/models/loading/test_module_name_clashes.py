"""Code gets the module of its own folder, or is refused if the program uses another one of the same name."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

MODEL = """
import numpy as np
from importlib import import_module

def value():
    {line}
    return helper.VALUE

class Model:
    def init(self, rng, batch):
        return {{"w": np.zeros(1, batch.x.dtype)}}

    def loss_and_grad(self, params, batch):
        return 0.0, {{"w": params["w"] - value()}}

    def predict(self, params, batch):
        return np.full(batch.n, value())
"""

START = """
import numpy as np
import paramserver as ps

def train(name, workers=0):
    data = np.eye(4), np.arange(4.0) / 3
    return ps.train(f"{name}/model.py:Model", data, steps=1, workers=workers, optimizer="sgd", learning_rate=1.0)
"""

IMPORTS = pytest.mark.parametrize("line", ["import helper", "helper = import_module('helper')"])


def run(folder: Path, line: str, script: str) -> str:
    """Run a script next to the projects a and b. Their helpers have the values 1 and 2, and the script's has 9."""
    for name, value in (("a", 1.0), ("b", 2.0)):
        (folder / name).mkdir()
        (folder / name / "model.py").write_text(MODEL.format(line=line))
        (folder / name / "helper.py").write_text(f"VALUE = {value}\n")
    (folder / "main.py").write_text(START + script)
    return subprocess.check_output([sys.executable, "main.py"], cwd=folder, text=True)


@pytest.mark.long
@IMPORTS
def test_a_second_project_with_a_module_of_the_same_name_is_refused(tmp_path: Path, line: str) -> None:
    script = """
import builtins
before, a = builtins.__import__, train("a")
try:
    train("b")
except ps.ModelError as error:
    print(error)
print(a.predict(np.eye(4))[0], builtins.__import__ is before)
"""
    refusal, first = run(tmp_path, line, script).splitlines()
    assert f"{tmp_path / 'b/helper.py'} cannot be imported" in refusal
    assert first == "1.0 True"


@pytest.mark.long
def test_the_folder_of_the_model_takes_precedence_over_the_folder_of_the_script(tmp_path: Path) -> None:
    (tmp_path / "helper.py").write_text("VALUE = 9.0\n")
    script = """
print(train("a", workers=1).theta["w"][0], (a := train("a")).theta["w"][0])
a.save("saved")
print(ps.load("saved", trust=True).predict(np.eye(4))[0])
"""
    assert run(tmp_path, "import helper", script).split() == ["1.0", "1.0", "1.0"]


@pytest.mark.long
@IMPORTS
def test_a_module_of_the_same_name_that_the_script_has_imported_is_refused(tmp_path: Path, line: str) -> None:
    (tmp_path / "helper.py").write_text("VALUE = 9.0\n")
    script = "import helper\ntry:\n    train('a')\nexcept Exception as error:\n    print(error)\n"
    message = run(tmp_path, line, script)
    assert f"{tmp_path / 'a/helper.py'} cannot be imported" in message
    assert f"already uses {tmp_path / 'helper.py'}" in message
