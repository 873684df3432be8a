"""Local steps: communication rounds to a fixed accuracy, by the number of local steps in a round.

python -m benchmarks.experiments.local_steps [--seeds 0 1 2 3 4]
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, NullFormatter, ScalarFormatter

from benchmarks.experiments.label_skew import compare_on_digits
from benchmarks.experiments.report import EVERY_ROUND, Experiment, Row, command, curve, distinct, spread, tidy
from benchmarks.page import table

SHARDS, TARGET, RATE = 8, 0.95, 0.2
STEPS = (1, 4, 16, 64)
#: Number of batches of each shard after which a run ends without success.
MOST_BATCHES = 6_400

CUTS: dict[str, float | None] = {"alike": None, "skewed": 0.1}
#: What workers push, by name.
WAYS = {"averaging": {"local_update": "difference", "learning_rate": 1.0}}


def measure(seeds: Sequence[int], tiny: bool) -> list[Row]:
    """Train a perceptron on the digits with every number of local steps until the target."""
    most = 64 if tiny else MOST_BATCHES
    cases = {f"{way}, {cut}, {steps}": (way, cut, steps) for way in WAYS for cut in CUTS for steps in STEPS}
    runs = compare_on_digits(
        {
            method: {"label_skew": CUTS[cut], "local_steps": steps, "steps": most // steps, **WAYS[way]}
            for method, (way, cut, steps) in cases.items()
        },
        "mlp",
        SHARDS,
        workers=[1.0] * SHARDS,
        validation="builtin:digits/test",
        watch="accuracy",
        target=TARGET,
        validate_every=EVERY_ROUND,
        seeds=seeds,
        hidden=[32],
        batch_size=16,
        batch_of="shard",
        standardize=False,
        optimizer="sgd",
        local_learning_rate=RATE,
    )
    rows: list[Row] = []
    for run in runs:
        way, cut, steps = cases[run.method]
        rounds = run.updates if run.seconds < math.inf else math.inf
        row: Row = {"way": way, "shards": cut, "local steps": steps, "seed": run.seed, "rounds": rounds}
        rows.append(row | {"batches": rounds * steps, "best accuracy": round(run.best, 5)})
    return rows


def tell(rows: Sequence[Row]) -> list[str]:
    """Return the table of rounds."""
    body = []
    for way in distinct(rows, "way"):
        for cut in distinct(rows, "shards"):
            for steps in distinct(rows, "local steps"):
                where = {"way": way, "shards": cut, "local steps": steps}
                found = [spread(rows, value, **where) for value in ("rounds", "batches", "best accuracy")]
                cells = [each.text(digits) for each, digits in zip(found, (0, 0, 3), strict=True) if each]
                body.append([str(way), str(cut), str(steps), *cells])
    return table(
        ["pushed", "shards", "local steps", f"rounds to {TARGET:g}", "batches of a shard", "best accuracy seen"], body
    )


def draw(rows: Sequence[Row], figure: Figure) -> None:
    """Draw rounds, and the batches that they took, over local steps."""
    figure.set_size_inches(9.6, 4.2)
    for axes, value, title in zip(
        figure.subplots(1, 2),
        ("rounds", "batches"),
        (f"Rounds to {TARGET:.0%} test accuracy", "Batches computed by each shard until then"),
        strict=True,
    ):
        number = 0
        for way in distinct(rows, "way"):
            for cut in distinct(rows, "shards"):
                points = []
                for steps in distinct(rows, "local steps"):
                    found = spread(rows, value, way=way, shards=cut, **{"local steps": steps})
                    if found:
                        points.append((float(steps), found))
                curve(axes, number, f"{way}, {cut} shards", points)
                number += 1
        axes.set_xscale("log", base=2)
        if any(math.isfinite(float(row[value])) for row in rows):
            axes.set_yscale("log")
            axes.yaxis.set_major_locator(LogLocator(subs=(1.0, 2.0, 5.0)))
            axes.yaxis.set_minor_formatter(NullFormatter())
        axes.set_xticks(STEPS)
        for axis in (axes.xaxis, axes.yaxis):
            axis.set_major_formatter(ScalarFormatter())
        tidy(axes, title, "local steps H (missing markers: target not reached)", value)
        if value == "rounds":
            axes.legend(fontsize=8, frameon=False, loc="lower left")


EXPERIMENT = Experiment("local_steps", measure, tell, draw)

if __name__ == "__main__":
    command(EXPERIMENT)
