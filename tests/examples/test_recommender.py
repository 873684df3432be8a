"""The recommender example scores as its plain loop does, and the tutorials for PyTorch loops run.

MovieLens 100k may not be redistributed. To test with it, set MOVIELENS to the folder that has its `u.data`.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from paramserver.system.cores import bind_to_cores, bound_cores
from tests.support.processes.cluster import subprocess_env

pytest.importorskip("torch", reason="needs PyTorch: make test-all")

ROOT = Path(__file__).parents[2]
LAUNCH = "-m", "paramserver.cli", "launch", "--processes", "2"


def last_score(folder: Path, *arguments: str) -> float:
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=folder, env=subprocess_env(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert not [line for line in done.stderr.splitlines() if "[rank" in line and "divide each batch" not in line]
    return float(done.stdout.split()[-1])


def invented_ratings(folder: Path) -> str:
    """Write files in the format of MovieLens. Each user and each film has a bias."""
    rng = np.random.default_rng(0)
    users, films = rng.integers(1, 200, (2, 20_000))
    stars = np.clip(np.rint(3.5 + rng.normal(size=200)[users] + rng.normal(size=200)[films]), 1, 5)
    np.savetxt(folder / "u.data", np.stack([users, films, stars, np.arange(len(users))], 1), "%d")
    lines = [f"{film}|Title|" + "|".join(map(str, rng.integers(2, size=19))) for film in range(1, 200)]
    (folder / "u.item").write_text("\n".join(lines), encoding="latin-1")
    return str(folder)


@pytest.fixture
def one_core() -> Iterator[None]:
    """Give all ranks the same speed. In async, a rank on a busier core falls behind, and the job warns of that."""
    cores = bound_cores()
    bind_to_cores([min(cores)])
    yield
    bind_to_cores(cores)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("one_core")
@pytest.mark.parametrize("data", ["invented", "MovieLens"])
def test_two_ranks_on_two_servers_reach_the_auc_of_the_plain_loop(tmp_path: Path, data: str) -> None:
    folder = invented_ratings(tmp_path) if data == "invented" else os.environ.get("MOVIELENS")
    if not folder:
        pytest.skip("needs MovieLens 100k: set MOVIELENS")
    project = Path(shutil.copytree(ROOT / "examples/recommender", tmp_path / "project"))
    plain = last_score(project, "plain.py", folder)
    assert plain > 0.75
    for mode, margin in {"sync": 0.005, "async": 0.01}.items():
        ours = last_score(project, *LAUNCH, "--servers", "2", "train.py", folder, "--mode", mode)
        assert ours == pytest.approx(plain, abs=margin)


@pytest.mark.ci
def test_the_tutorial_trains_and_saves_its_model(tmp_path: Path) -> None:
    code = re.findall(r"```python\n(.*?)```", (ROOT / "docs/pytorch.md").read_text(encoding="utf-8"), re.DOTALL)[0]
    (tmp_path / "train.py").write_text(code, encoding="utf-8")
    assert last_score(tmp_path, *LAUNCH, "train.py") > 0.95
    assert (tmp_path / "model.pt").exists()


@pytest.mark.ci
@pytest.mark.timeout(300)  # two launches and two more programs, each of which imports PyTorch
@pytest.mark.parametrize("tables", ["ordinary", pytest.param("meta", marks=pytest.mark.long)])
def test_the_recommender_tutorial_leads_to_predictions(tmp_path: Path, tables: str) -> None:
    page = (ROOT / "docs/recommender.md").read_text(encoding="utf-8")
    shop, plain, train, predict, meta, _ = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    if tables == "meta":
        shop = re.sub(r" +nn.init.normal_\(self.users.*\n", "", shop)
        shop = re.sub(r"( +)self.users = .*\n", lambda found: textwrap.indent(meta, found[1]), shop)
        assert "meta" in shop
    for name, code in {"shop": shop, "plain": plain, "train": train, "predict": predict}.items():
        (tmp_path / f"{name}.py").write_text(code, encoding="utf-8")
    if tables == "ordinary":
        assert last_score(tmp_path, "plain.py") == 1
    command, next_day = re.findall(r"^    paramserver (launch .*)", page, re.MULTILINE)
    assert last_score(tmp_path, "-m", "paramserver.cli", *command.split()) == 1
    printed = subprocess.check_output([sys.executable, "predict.py"], cwd=tmp_path, env=subprocess_env(), text=True)
    assert [item % 2 for item in json.loads(printed)] == [1] * 5

    [init] = re.findall(r"pass `(init=.*?)`", page)
    further = "import safetensors.numpy\n" + train.replace("epochs=3", f"epochs=1, {init}")
    # With these rates, only a run that starts from the last result can be accurate.
    (tmp_path / "train.py").write_text(further.replace("0.05", "1e-6").replace("0.01", "1e-6"), encoding="utf-8")
    start = Path(shutil.copy(tmp_path / "runs/train/theta.safetensors", tmp_path / "start.safetensors"))
    output = subprocess.check_output(
        [sys.executable, "-m", "paramserver.cli", *next_day.split()], cwd=tmp_path, env=subprocess_env(), text=True
    )
    assert output.endswith("accuracy 1.00\n")
    assert (tmp_path / "runs/train/theta.safetensors").read_bytes() != start.read_bytes()
