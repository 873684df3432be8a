"""Delay study: the accuracy of async training with gradients of a fixed age.

python -m benchmarks.experiments.delays [--seeds 0 1 2 3 4]

With d + 1 shards of equal speed, every gradient is d versions old: between its pull and its push, each other shard
pushes once. All delays have the same number of updates and the same batch size.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any, NamedTuple

from matplotlib.figure import Figure
from matplotlib.ticker import ScalarFormatter

import paramserver as ps
from benchmarks.experiments import fashion
from benchmarks.experiments.report import Experiment, Row, Spread, command, curve, distinct, spread, tidy
from benchmarks.page import table

DELAYS = (0, 1, 2, 4, 8, 16, 32)

WAYS: dict[str, dict[str, Any]] = {
    "plain": {},
    "scaled": {"staleness_scaling": True},
}


class Setting(NamedTuple):
    """The data, the number of updates, and a good learning rate without delay."""

    source: str
    test: str
    updates: int
    rate: float


SETTINGS = {
    "digits": Setting("builtin:digits/train", "builtin:digits/test", 1500, 0.2),
    "Fashion-MNIST": Setting("benchmarks.experiments.fashion:train", "benchmarks.experiments.fashion:test", 1500, 0.1),
}
#: Learning rates to try, relative to that rate.
SHARES = (1.0, 0.3, 0.1, 0.03)


def measure(seeds: Sequence[int], tiny: bool) -> list[Row]:
    """Train with every delay in every way, on the data sets that are installed."""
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
    updates = 40 if tiny else setting.updates
    cases = {
        f"{way}, {delay}, {share}": (way, delay, setting.rate * share)
        for delay in (DELAYS[:2] if tiny else DELAYS)
        # Without delay there is nothing to scale.
        for way in (WAYS if delay else ("plain",))
        # At a constant delay, scaling only makes the rate smaller.
        for share in (SHARES[:1] if way == "scaled" or tiny else SHARES)
    }
    found = ps.compare(
        {
            method: {
                "workers": [1.0] * (delay + 1),
                "steps": -(-updates // (delay + 1)),
                "learning_rate": rate,
                **WAYS[way],
            }
            for method, (way, delay, rate) in cases.items()
        },
        "mlp",
        setting.source,
        validation=setting.test,
        watch="accuracy",
        # Only the last parameters are scored.
        validate_every=1e9,
        until=lambda moment: moment.version >= updates,
        seeds=seeds,
        hidden=[32],
        mode="async",
        batch_size=32,
        batch_of="shard",
        standardize=False,
        optimizer="sgd",
    )
    rows: list[Row] = []
    for run in found.runs:
        way, delay, rate = cases[run.method]
        row: Row = {"data": name, "way": way, "delay": delay, "rate": rate, "seed": run.seed}
        rows.append(row | {"accuracy": round(run.score, 5)})
    return rows


def at_rate(rows: Sequence[Row], name: str, way: str, delay: int) -> Spread | None:
    """Return the accuracies at the best rate without delay."""
    return spread(rows, "accuracy", data=name, way=way, delay=delay, rate=SETTINGS[name].rate)


def best(rows: Sequence[Row], name: str, way: str, delay: int) -> tuple[Spread, float] | None:
    """Return the accuracies at the rate whose median is best, and that rate."""
    found = [
        (each, SETTINGS[name].rate * share)
        for share in SHARES
        if (each := spread(rows, "accuracy", data=name, way=way, delay=delay, rate=SETTINGS[name].rate * share))
    ]
    return max(found, default=None)


def tell(rows: Sequence[Row]) -> list[str]:
    """Return a table for each data set."""
    lines = []
    for name in map(str, distinct(rows, "data")):
        body = []
        for delay in map(int, distinct(rows, "delay")):
            fixed = [at_rate(rows, name, way if delay else "plain", delay) for way in WAYS]
            tuned = best(rows, name, "plain", delay)
            cells = [each.text() if each else "" for each in fixed]
            cells.append(f"{tuned[0].text()} at {tuned[1]:.2g}" if tuned else "")
            body.append([str(delay), *cells])
        rate = f"{SETTINGS[name].rate:g}"
        head = ["delay", *(f"{way}, rate {rate}" for way in WAYS), "plain, best rate"]
        lines += ["", f"{name}:", "", *table(head, body)]
    return [*lines[1:], ""]


def draw(rows: Sequence[Row], figure: Figure) -> None:
    """Draw accuracy over delay, a panel for each data set."""
    names = [str(name) for name in distinct(rows, "data")]
    figure.set_size_inches(4.8 * len(names), 4.2)
    for axes, name in zip(figure.subplots(1, len(names), squeeze=False)[0], names, strict=True):
        delays = [int(delay) for delay in distinct(rows, "delay")]
        for number, way in enumerate(WAYS):
            points = [(d, found) for d in delays if (found := at_rate(rows, name, way if d else "plain", d))]
            curve(axes, number, f"{way}, rate {SETTINGS[name].rate:g}", points)
        tuned = [(d, pair[0]) for d in delays if (pair := best(rows, name, "plain", d))]
        curve(axes, len(WAYS), "plain, best rate", tuned)
        axes.set_xscale("symlog", base=2, linthresh=1)
        axes.set_xticks(delays)
        axes.xaxis.set_major_formatter(ScalarFormatter())
        axes.set_ylim(0, 1)
        tidy(axes, name, "age of every gradient, in updates", "test accuracy")
        axes.legend(fontsize=8, frameon=False, loc="lower left")


EXPERIMENT = Experiment("delays", measure, tell, draw)

if __name__ == "__main__":
    command(EXPERIMENT)
