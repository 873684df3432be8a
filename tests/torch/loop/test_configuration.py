"""An edited file that the script reads before `join` begins a new run. The run's own results do not."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from tests.support.scripts.runner import launch_env

pytest.importorskip("torch", reason="needs PyTorch: make test-all")

pytestmark = [pytest.mark.ci, pytest.mark.timeout(400)]

SCRIPT = """
import os, sys
from pathlib import Path
exec(open("config.py").read())
Path(".env").read_text(), open(b"net.jsonnet").read(), open("Config", "r+").read(), open("wide.cfg", "rb").read()
os.close(os.open("../shared.yaml", os.O_RDONLY))
for file in sorted(Path("corpus").iterdir()):
    file.read_text()
Path(sys.argv[1]).read_text(), Path(".settings/late.yaml").read_text()
Path(".cache/library.json").absolute().read_text()
if not os.path.exists("defaults.json"):
    Path("defaults.json").write_text("0")
Path("defaults.json").read_text(), Path("start.txt").write_text(str(os.getpid())), Path("start.txt").read_text()
import numpy as np, torch
from paramserver.torch import join
np.load("weights.npy")
if os.path.exists("last.pt"):
    torch.load("last.pt")
model = torch.nn.Linear(1, 1)
for number in range(2):
    for step in join(model).steps(2):
        for _ in step:
            step.backward(model(torch.ones(1, 1)).mean())
        torch.save(os.getpid(), "last.pt")
        print(step.loss, file=open("log.csv", "a"))
        assert f"{number} {step.index}" != os.environ["FAIL_AT"]
    Path("log.csv").read_text(), Path("next-fold.yaml").read_text()
"""

READ = ["config.py", ".env", "net.jsonnet", "Config", "../shared.yaml", ".settings/late.yaml"]


def test_each_edited_file_is_named(tmp_path: Path) -> None:
    project, argument = tmp_path / "project", tmp_path / "elsewhere" / "options"

    def write(names: list[str], value: int) -> None:
        for file in (project / name for name in names):
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(f"value = {value}", encoding="utf-8")

    def write_settings(value: int) -> None:
        write([*READ, str(argument)], value)
        (project / "wide.cfg").write_text(str(value), encoding="utf-16")
        np.save(project / "weights.npy", value)

    def launch(fail_at: str = "") -> str:
        command = [sys.executable, "-m", "paramserver.cli", "launch", "--processes", "1", "train.py", str(argument)]
        environment = launch_env() | {"FAIL_AT": fail_at}
        done = subprocess.run(command, cwd=project, env=environment, capture_output=True, encoding="utf-8")
        assert done.returncode == bool(fail_at), done.stderr
        return done.stderr

    write([".cache/library.json", "next-fold.yaml", *(f"corpus/{number}.txt" for number in range(250))], 0)
    write_settings(0)
    (project / "train.py").write_text(SCRIPT, encoding="utf-8")
    subprocess.run([sys.executable, "-c", "import torch; torch.save(0, 'last.pt')"], cwd=project, check=True)
    launch(fail_at="1 1")
    write(["defaults.json"], 1)
    assert "a new run begins, because defaults.json has changed." in launch(fail_at="1 1")
    write([".cache/library.json", "notes.md"], 1)
    assert "new run" not in launch()
    errors = launch()
    assert (errors.count("nothing is trained"), "new run" in errors) == (2, False), errors
    write(["next-fold.yaml"], 1)
    assert "because next-fold.yaml has changed." in launch()
    write_settings(1)
    errors = launch()
    for name in (*READ, argument, "wide.cfg", "weights.npy"):
        assert f"{name} has changed" in errors
    assert "last.pt" not in errors
