"""Delay study: the accuracy of training with gradients of a fixed age, by learning rate.

python -m benchmarks.experiments.delays [--seeds 0 1 2 3 4]

In `async` with d + 1 shards of equal speed, every gradient is d versions old: between its pull and its push, each other
shard pushes once. That is d / (d + 1) of a step. A single shard has no delay, and trains as `sync` does. All delays
have the same number of steps, and the same number of examples in a step.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import NamedTuple

from matplotlib.figure import Figure

import paramserver as ps
from benchmarks.experiments import fashion
from benchmarks.experiments.report import Experiment, Row, command, curve, distinct, spread, tidy
from benchmarks.page import table

DELAYS = (0, 1, 3, 15)
STEPS, BATCH_SIZE = 100, 256


class Setting(NamedTuple):
    """The data, and the learning rates to try."""

    source: str
    test: str
    rates: tuple[float, ...]


SETTINGS = {
    "digits": Setting("builtin:digits/train", "builtin:digits/test", (0.1, 0.2, 0.4, 0.8, 1.6, 3.2)),
    "Fashion-MNIST": Setting(
        "benchmarks.experiments.fashion:train", "benchmarks.experiments.fashion:test", (0.025, 0.05, 0.1, 0.2, 0.4, 0.8)
    ),
}


def measure(seeds: Sequence[int], tiny: bool) -> list[Row]:
    """Train with every delay and rate, on the data sets that are installed."""
    rows: list[Row] = []
    for name, setting in SETTINGS.items():
        if tiny and name != "digits":
            continue
        if name == "Fashion-MNIST" and not fashion.AVAILABLE:
            print(f"note: {name} is skipped, since there is no {fashion.FOLDER}", file=sys.stderr)
            continue
        rows += measure_on(name, setting, seeds, tiny)
    return rows


def measure_on(name: str, setting: Setting, seeds: Sequence[int], tiny: bool) -> list[Row]:
    """Train a perceptron with one hidden layer on a data set."""
    delays, rates = (DELAYS[:2], setting.rates[:2]) if tiny else (DELAYS, setting.rates)
    cases = {f"{delay}, {rate}": (delay, rate) for delay in delays for rate in rates}
    found = ps.compare(
        {method: {"workers": delay + 1, "learning_rate": rate} for method, (delay, rate) in cases.items()},
        "mlp",
        setting.source,
        validation=setting.test,
        watch="accuracy",
        # Only the last parameters are scored.
        validate_every=1e9,
        seeds=seeds,
        hidden=[32],
        mode="async",
        steps=20 if tiny else STEPS,
        batch_size=BATCH_SIZE,
        standardize=False,
        optimizer="sgd",
    )
    rows: list[Row] = []
    for run in found.runs:
        delay, rate = cases[run.method]
        rows.append({"data": name, "delay": delay, "rate": rate, "seed": run.seed, "accuracy": round(run.score, 5)})
    return rows


def tell(rows: Sequence[Row]) -> list[str]:
    """Return a table for each data set."""
    lines = []
    delays = distinct(rows, "delay")
    for name in distinct(rows, "data"):
        body = []
        for rate in distinct([row for row in rows if row["data"] == name], "rate"):
            found = [spread(rows, "accuracy", data=name, delay=delay, rate=rate) for delay in delays]
            body.append([str(rate), *(each.text() if each else "" for each in found)])
        lines += ["", f"{name}:", "", *table(["rate", *(f"delay {delay}" for delay in delays)], body)]
    return [*lines[1:], ""]


def draw(rows: Sequence[Row], figure: Figure) -> None:
    """Draw accuracy over the learning rate, with a line for each delay and a panel for each data set."""
    names = [str(name) for name in distinct(rows, "data")]
    figure.set_size_inches(4.8 * len(names), 4.2)
    for axes, name in zip(figure.subplots(1, len(names), squeeze=False)[0], names, strict=True):
        rates = SETTINGS[name].rates
        for number, delay in enumerate(map(int, distinct(rows, "delay"))):
            points = [(r, found) for r in rates if (found := spread(rows, "accuracy", data=name, delay=delay, rate=r))]
            curve(axes, number, f"{delay + 1} workers, delay {delay}" if delay else "no delay, as in sync", points)
        axes.set_xscale("log", base=2)
        axes.set_xticks(rates, [f"{rate:g}" for rate in rates])
        axes.set_ylim(0, 1)
        tidy(axes, name, "learning rate", "test accuracy")
        axes.legend(fontsize=8, frameon=False, loc="lower left")


EXPERIMENT = Experiment("delays", measure, tell, draw)

if __name__ == "__main__":
    command(EXPERIMENT)
