"""Times one pass over an svmlight file, beside Vowpal Wabbit and scikit-learn.

Clicks are made from hidden weights: rows of 20 categorical features with a million values in all. Every program reads
them from a text file and passes over them once. The log loss is that of rows kept apart.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.page import ROOT, number, table
from paramserver import train
from paramserver.client.connection.updates import Update

FEATURES, VALUES, TEST_ROWS = 20, 50_000, 50_000


class Score(NamedTuple):
    """The log loss of rows kept apart, some seconds after the program was started."""

    seconds: float
    loss: float


def write(folder: Path, rows: int) -> None:
    """Write `rows` training rows and `TEST_ROWS` others as svmlight and in the format of Vowpal Wabbit."""
    random = np.random.default_rng(0)
    total = rows + TEST_ROWS
    values = random.zipf(1.3, (total, FEATURES)) % VALUES
    columns = 1 + np.arange(FEATURES) * VALUES + values
    weights = random.normal(0, 0.5, 1 + FEATURES * VALUES)
    labels = random.random(total) < 1 / (1 + np.exp(-weights[columns].sum(axis=1)))
    names = [f"{column}:1" for column in range(1 + FEATURES * VALUES)]
    for name, start, stop in (("train", 0, rows), ("test", rows, total)):
        with (
            (folder / f"{name}.svm").open("w", encoding="utf-8") as svmlight,
            (folder / f"{name}.vw").open("w", encoding="utf-8") as vowpal,
        ):
            for row, label in zip(columns[start:stop].tolist(), labels[start:stop].tolist(), strict=True):
                text = " ".join([names[column] for column in row])
                svmlight.write(f"{int(label)} {text}\n")
                vowpal.write(f"{2 * label - 1} | {text}\n")


def paramserver(workers: int, folder: Path) -> list[Score]:
    """Train with default options; the last score is that of the result, when `train` returns."""
    scores: list[Score] = []
    began = time.perf_counter()

    def progress(update: Update) -> None:
        scores.extend(Score(time.perf_counter() - began, each.loss) for each in update.validations)

    options: dict[str, Any] = {"validation": folder / "test.svm", "validate_every": 0.1}
    train("sparse_logistic_regression", folder / "train.svm", workers=workers, run=False, progress=progress, **options)
    return [*scores, Score(time.perf_counter() - began, scores[-1].loss)]


def vowpal_wabbit(folder: Path) -> list[Score]:
    """Train on tenths of the file, each time from the start."""
    script = ROOT / "benchmarks/peers/vowpal_wabbit.py"
    done = subprocess.run([sys.executable, script, folder], capture_output=True, encoding="utf-8", check=True)
    return [Score(*each) for each in json.loads(done.stdout.strip().splitlines()[-1])]


def scikit_learn(folder: Path) -> list[Score]:
    """Train `SGDClassifier` on one tenth after the other; reading the file comes first."""
    from sklearn.datasets import load_svmlight_file
    from sklearn.linear_model import SGDClassifier
    from sklearn.metrics import log_loss

    test, labels = load_svmlight_file(str(folder / "test.svm"), n_features=FEATURES * VALUES)
    model = SGDClassifier(loss="log_loss", alpha=1e-6, learning_rate="adaptive", eta0=0.1)
    scores, spent, began = [], 0.0, time.perf_counter()
    x, y = load_svmlight_file(str(folder / "train.svm"), n_features=FEATURES * VALUES)
    for part in np.array_split(np.arange(len(y)), 10):
        model.partial_fit(x[part], y[part], classes=[0, 1])
        now = time.perf_counter() - spent
        scores.append(Score(now - began, log_loss(labels, model.predict_proba(test))))
        spent += time.perf_counter() - spent - now
    return scores


PROGRAMS: dict[str, Callable[[Path], list[Score]]] = {
    "paramserver, 2 workers": partial(paramserver, 2),
    "paramserver, 1 worker": partial(paramserver, 1),
    "Vowpal Wabbit": vowpal_wabbit,
    "scikit-learn": scikit_learn,
}


def median(runs: list[list[Score]]) -> list[Score]:
    """Return the run whose end is the median."""
    return sorted(runs, key=lambda scores: scores[-1].seconds)[len(runs) // 2]


def run(rows: int = 2_400_000, repeats: int = 3) -> list[str]:
    """Measure, and return the lines of the table."""
    runs: dict[str, list[list[Score]]] = {name: [] for name in PROGRAMS}
    with tempfile.TemporaryDirectory() as name:
        write(Path(name), rows)
        for _ in range(repeats):
            for program, measure in PROGRAMS.items():
                # An empty cache, so that the text is read each time.
                with tempfile.TemporaryDirectory() as os.environ["XDG_CACHE_HOME"]:
                    runs[program].append(measure(Path(name)))
                print(program, *runs[program][-1][-1], file=sys.stderr)
    found = {program: median(each) for program, each in runs.items()}
    body = [[program, number(scores[-1].seconds), f"{scores[-1].loss:.4f}"] for program, scores in found.items()]
    return table(["", "seconds", "log loss"], body)
