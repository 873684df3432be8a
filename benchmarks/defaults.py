"""Times what people get without settings, beside scikit-learn: `python -m benchmarks.defaults [NAME …]`.

    start     a small table: what two workers, and the command, take besides the training
    million   a linear model of a million rows
    ten       the same with ten million rows (needs 8 GB of memory)
    texts     two million rows with a column of 50,000 texts
    choice    whether `ps.train` chooses well between this process and workers, on five jobs

Each part alternates between the ways and prints medians. Run it on an idle machine with two cores.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from sklearn.compose import make_column_transformer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

import paramserver as ps

#: Ways to do the same. Each returns a score, or None.
Ways = dict[str, Callable[[], float | None]]


def clicks(rows: int, texts: int) -> pd.DataFrame:
    """Return ten columns of numbers, a column of texts, which are not equally frequent, and two classes `y`."""
    rng = np.random.default_rng(0)
    table = pd.DataFrame({f"x{number}": rng.normal(size=rows) for number in range(10)})
    codes = (rng.random(rows) ** 2 * texts).astype(int)
    table["text"] = pd.Series(codes).map("t{}".format)
    odds = table["x0"] - table["x1"] + rng.normal(size=texts)[codes]
    return table.assign(y=(rng.random(rows) < 1 / (1 + np.exp(-odds))).astype(int))


def linear(rows: int, texts: int) -> Ways:
    """Return ways to train a logistic regression on four fifths of the rows, and to score it on the others."""
    table = clicks(rows, texts)
    train, test = table[: rows * 4 // 5], table[rows * 4 // 5 :]

    def sklearn() -> float:
        encoded = make_column_transformer(
            (OneHotEncoder(handle_unknown="ignore"), ["text"]), remainder=StandardScaler()
        )
        model = make_pipeline(encoded, LogisticRegression()).fit(train.drop(columns="y"), train["y"])
        return float(model.score(test.drop(columns="y"), test["y"]))

    def own(workers: int | None) -> float:
        return ps.train("logistic_regression", train, label="y", test=test, workers=workers).metrics["test_accuracy"]

    return {
        "scikit-learn": sklearn,
        "0 workers": lambda: own(0),
        "2 workers": lambda: own(2),
        "default": lambda: own(None),
    }


def small() -> Ways:
    """Return ways to train on a small table, whose training takes some milliseconds."""
    table, folder = clicks(2000, 8), Path(tempfile.mkdtemp())
    table.to_csv(folder / "small.csv", index=False)
    (folder / "job.toml").write_text(
        'task.use = "logistic_regression"\ndata = { source = "small.csv", label = "y" }', encoding="utf-8"
    )

    def command(*options: str) -> None:
        call = "from paramserver.cli import main; main()"
        run = ["--run", tempfile.mkdtemp()]
        subprocess.run(
            [sys.executable, "-c", call, "train", folder / "job.toml", *run, *options], check=True, capture_output=True
        )

    return {
        "2 workers": lambda: ps.train("logistic_regression", table, label="y", workers=2).loss,
        "command": command,
        "command, 2 workers": lambda: command("--workers", "2"),
    }


def network(rows: int, epochs: int) -> Ways:
    """Return ways to train a network."""
    table = clicks(rows, 8)

    def own(workers: int | None) -> float | None:
        return ps.train("mlp", table, label="y", workers=workers, epochs=epochs).loss

    return {"0 workers": lambda: own(0), "2 workers": lambda: own(2), "default": lambda: own(None)}


def measure(title: str, ways: Ways, repeats: int) -> dict[str, float]:
    """Print and return the median seconds of each way."""
    seconds: dict[str, list[float]] = {name: [] for name in ways}
    scores: dict[str, float | None] = {}
    for _ in range(repeats):
        for name, way in ways.items():
            start = time.perf_counter()
            scores[name] = way()
            seconds[name].append(time.perf_counter() - start)
    medians = {name: statistics.median(each) for name, each in seconds.items()}
    for name, each in medians.items():
        spread = f"{min(seconds[name]):.2f} to {max(seconds[name]):.2f}"
        score = scores[name]
        print(
            f"{title:10} {name:20} {each:7.2f} s ({spread}){'' if score is None else f', score {score:.4f}'}",
            flush=True,
        )
    return medians


def choice(repeats: int) -> None:
    """Print how much longer the default takes than the better choice."""
    jobs: dict[str, Ways] = {
        "small": linear(2000, 8),
        "million": linear(1_000_000, 8),
        "texts": linear(2_000_000, 50_000),
        "network": network(50_000, 5),
        "long": network(400_000, 10),
    }
    for name, ways in jobs.items():
        found = measure(name, {way: ways[way] for way in ("0 workers", "2 workers", "default")}, repeats)
        print(f"{name:10} default / better choice: {found['default'] / min(found.values()):.2f}", flush=True)


PARTS: dict[str, Callable[[int], Any]] = {
    "start": lambda repeats: measure("start", small(), repeats),
    "million": lambda repeats: measure("million", linear(1_000_000, 8), repeats),
    "ten": lambda repeats: measure("ten", linear(10_000_000, 8), repeats),
    "texts": lambda repeats: measure("texts", linear(2_000_000, 50_000), repeats),
    "choice": choice,
}


def main() -> None:
    """Run the chosen parts."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.defaults", description="Time the defaults.")
    parser.add_argument(
        "parts", nargs="*", choices=[*PARTS, []], metavar="NAME", help=f"{', '.join(PARTS)}; default: all"
    )
    parser.add_argument("--repeats", type=int, default=3)
    chosen = parser.parse_args()
    for name in chosen.parts or PARTS:
        PARTS[name](chosen.repeats)


if __name__ == "__main__":
    main()
