"""The examples match their documentation, and train with the documented command."""

from __future__ import annotations

import ast
import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from sklearn.compose import make_column_selector, make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

import paramserver as ps
from paramserver.models.loading.access import Access
from paramserver.models.loading.model_names import load_model
from paramserver.tabular.readers.formats import open_source
from paramserver.wire.job.schema import Job

EXAMPLES = Path(__file__).parents[2] / "examples"
JOBS = sorted(EXAMPLES.glob("*.toml"))


@pytest.mark.parametrize("path", JOBS, ids=lambda path: path.stem)
def test_a_job_file_names_a_task_that_loads(path: Path) -> None:
    job = Job.from_toml(path)
    assert load_model(job.task.use, job.task.options, Access.unrestricted(EXAMPLES))


@pytest.mark.parametrize("model", ["huber.py", "clicks.py"])
def test_a_custom_model_takes_at_most_15_lines(model: str) -> None:
    lines = (EXAMPLES / model).read_text(encoding="utf-8").splitlines()
    assert sum(bool(line.strip()) for line in lines) <= 15


@pytest.mark.long
def test_a_custom_model_trains_with_the_documented_command(tmp_path: Path) -> None:
    pytest.importorskip("sklearn", reason="builtin:diabetes comes with scikit-learn")
    found = trained("huber.toml", tmp_path)
    # The median is the best constant prediction. The model must do much better.
    y = open_source("builtin:diabetes/test").read(0, 88)[1]
    best_constant = np.abs(y - np.median(y)).mean()
    assert found["metrics"]["test_mean_absolute_error"] < 0.75 * best_constant


@pytest.mark.long
def test_a_custom_model_with_tables_finds_the_informative_columns(tmp_path: Path) -> None:
    pytest.importorskip("scipy", reason="hashed columns are a sparse matrix")
    load_file = pytest.importorskip("safetensors.numpy", reason="the library reads the saved tables").load_file
    found = trained("clicks.toml", tmp_path, "--run", str(tmp_path / "run"), "--workers", "2")
    # Guessing costs one bit per example. Predicting the mean click rate costs almost as much.
    assert found["loss"] < 0.55 * np.log(2)
    theta = load_file(tmp_path / "run" / "theta.safetensors")
    # Eight cities, three devices and eight hours, most of which are uninformative.
    assert theta["w.keys"].shape == (19,)
    assert 5 <= (theta["w.rows"] == 0).sum() <= 13
    workers, losses = ps.plot(tmp_path / "run", file=tmp_path / "run.svg").axes
    assert workers.get_title(loc="left").startswith(f"run: {sum(found['gradient_counts'].values())} gradients")
    last_step = json.loads((tmp_path / "run/history.jsonl").read_bytes().splitlines()[-1])
    assert losses.lines[0].get_ydata()[-1] == last_step["loss"]


@pytest.mark.long
def test_the_modes_are_drawn(tmp_path: Path) -> None:
    subprocess.run([sys.executable, EXAMPLES / "modes.py"], cwd=tmp_path, check=True)
    assert "<svg" in (tmp_path / "modes.svg").read_text(encoding="utf-8")


@pytest.mark.long
def test_the_line_is_that_of_least_squares_and_as_documented(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, EXAMPLES / "fit_a_line.py"], cwd=tmp_path, check=True, capture_output=True, text=True
    )
    rng = np.random.default_rng(0)
    x = rng.random(1000)
    (slope, intercept), (squares,), *_ = np.polyfit(x, 2 * x + 1 + 0.1 * rng.normal(size=1000), 1, full=True)
    assert done.stdout == f"slope {slope:.3f}, intercept {intercept:.3f}\nmean squared error {squares / 1000:.4f}\n"
    assert not done.stderr
    assert done.stdout in (EXAMPLES.parent / "docs/textbook.md").read_text(encoding="utf-8")


def trained(job: str, folder: Path, *options: str) -> dict[str, Any]:
    """Train an example from another directory, since the job's paths are relative to its folder."""
    command = [sys.executable, "-m", "paramserver.cli", "train", str(EXAMPLES / job), "--json", *options]
    environment = {"PATH": "/usr/bin:/bin", "HOME": str(folder)}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    result: dict[str, Any] = json.loads(done.stdout)
    return result


@pytest.mark.long
def test_the_notebook_scores_like_a_pipeline_of_scikit_learn(tmp_path: Path) -> None:
    nbformat, nbclient = pytest.importorskip("nbformat"), pytest.importorskip("nbclient")
    notebook = nbformat.read(EXAMPLES / "penguins.ipynb", as_version=4)
    cells = [cell.source for cell in notebook.cells if cell.cell_type == "code"]
    assert sum(bool(line.strip()) for cell in cells for line in cell.splitlines()) <= 15
    shutil.copy(EXAMPLES / "penguins.csv", tmp_path)
    nbclient.NotebookClient(notebook, resources={"metadata": {"path": str(tmp_path)}}).execute()
    scores = ast.literal_eval(notebook.cells[-2].outputs[-1].data["text/plain"])

    penguins = pd.read_csv(EXAMPLES / "penguins.csv").dropna(subset=["sex"]).sample(frac=1, random_state=0)
    x, y = penguins.drop(columns="sex"), penguins["sex"]
    numbers = make_pipeline(SimpleImputer(), StandardScaler())
    encoder = make_column_transformer(
        (numbers, make_column_selector(dtype_include="number")),
        (OneHotEncoder(), make_column_selector(dtype_exclude="number")),
    )
    pipeline = make_pipeline(encoder, LogisticRegression()).fit(x[:250], y[:250])
    assert scores["accuracy"] == pytest.approx(pipeline.score(x[250:], y[250:]), abs=0.01)
