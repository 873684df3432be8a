"""`break` finishes a run, an exception does not, and an error while saving after `break` is not lost."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.scripts.runner import Scripts, launch_env

ROOT = Path(__file__).parents[3]
SUPPORTED = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text(encoding="utf-8"))


@pytest.mark.parametrize("version", SUPPORTED)
def test_every_supported_python_tells_break_from_an_exception(version: str) -> None:
    python = sys.executable if sys.version.startswith(f"{version}.") else shutil.which(f"python{version}")
    if python is None or subprocess.run([python, "--version"], capture_output=True).returncode:
        pytest.skip(f"needs another Python: put python{version} on PATH")
    files = Path(__file__).with_name("early_exits.py"), ROOT / "src/paramserver/torch/loop/early_exit.py"
    done = subprocess.run([python, "-I", *files], capture_output=True, encoding="utf-8")
    assert (done.returncode, done.stderr) == (0, "")


UNSAVABLE = """
import torch
from paramserver.torch import Variables, join
model, best = torch.nn.Linear(1, 1), Variables(value=0)
run = join(model, best)
for step in run.steps(3):
    for _ in step:
        step.backward(model(torch.ones(1, 1)).mean())
    best.value = print
    break
print("continued")
"""


@pytest.mark.ci
def test_an_error_while_saving_after_break_fails_a_launched_script(tmp_path: Path) -> None:
    pytest.importorskip("torch", reason="needs PyTorch: make test-all")
    (tmp_path / "train.py").write_text(UNSAVABLE, encoding="utf-8")
    command = [sys.executable, "-m", "paramserver.cli", "launch", "--processes", "1", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, env=launch_env(), capture_output=True, encoding="utf-8")
    assert (done.returncode, done.stdout) == (1, ""), done.stderr
    assert "holds a builtin_function_or_method" in done.stderr


@pytest.mark.ci
@pytest.mark.parametrize("next_line", ["", "run.is_main and print('saved')"])
def test_it_also_fails_a_program_that_has_named_its_server(scripts: Scripts, next_line: str) -> None:
    pytest.importorskip("torch", reason="needs PyTorch: make test-all")
    (file := scripts.folder / "train.py").write_text(UNSAVABLE + next_line, encoding="utf-8")
    script = scripts.script(file, scripts.server().address)
    assert (script.wait(), "saved" in script.output.splitlines()) == (1, False)
    assert "could not be saved after `break`" in script.output
