"""Byzantine study: accuracy with hostile workers, by attack and aggregation.

python -m benchmarks.experiments.byzantine [--seeds 0 1 2 3 4]
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure
from numpy.typing import NDArray

import paramserver as ps
from benchmarks.experiments.label_skew import compare_on_digits
from benchmarks.experiments.report import Experiment, Row, command, distinct, spread, tidy
from benchmarks.page import table

WORKERS, HOSTILE, ROUNDS = 10, 3, 300

Array = NDArray[np.float32]

METHODS = Path(__file__).parents[2] / "examples/methods"

#: Of ten gradients, the trimmed mean and Krum expect three to be hostile.
AGGREGATORS = {
    "mean": "mean",
    "mean, clipped": f"{METHODS}/clipped_mean.py:ClippedMean",
    "median": "median",
    "trimmed mean": f"{METHODS}/trimmed_mean.py:TrimmedMean",
    "krum": f"{METHODS}/krum.py:Krum",
    "multi-krum": f"{METHODS}/krum.py:MultiKrum",
}


def sign_flip(gradient: Array, _shard: int, _step: int) -> Array:
    """Send the gradient times -5."""
    return -5 * gradient


def large_norm(gradient: Array, shard: int, step: int) -> Array:
    """Send noise with a hundred times the norm of the gradient."""
    noise = np.random.default_rng((shard, step)).standard_normal(gradient.size).astype(gradient.dtype)
    noise *= 100 * np.linalg.norm(gradient) / np.linalg.norm(noise)
    return noise


def not_a_number(gradient: Array, _shard: int, _step: int) -> Array:
    """Send a gradient with one NaN."""
    gradient[0] = np.nan
    return gradient


ATTACKS = {"none": None, "sign flip": sign_flip, "large norm": large_norm, "NaN": not_a_number}

#: By column of the table: the attack, and the label skew of the shards.
CASES: dict[str, tuple[str, float | None]] = {
    "none": ("none", None),
    "sign flip": ("sign flip", None),
    "large norm": ("large norm", None),
    "NaN": ("NaN", None),
    "none, skewed": ("none", 0.5),
    "sign flip, skewed": ("sign flip", 0.5),
}


def measure(seeds: Sequence[int], tiny: bool) -> list[Row]:
    """Train softmax regression on the digits with every aggregator under every attack."""
    cases = {f"{how} / {name}": (how, name) for how in AGGREGATORS for name in CASES}
    methods = {}
    for method, (how, name) in cases.items():
        attack, skew = CASES[name]
        hostile = [ps.SimulatedWorker(alter=ATTACKS[attack])] * HOSTILE
        workers = [*hostile, *[ps.SimulatedWorker()] * (WORKERS - HOSTILE)]
        methods[method] = {"workers": workers, "label_skew": skew, "aggregate": AGGREGATORS[how]}
        if skew is None:
            # Every worker can read all rows, so others take over the shard of a worker that the server has barred.
            methods[method]["data"] = "builtin:digits/train"
    runs = compare_on_digits(
        methods,
        "softmax_regression",
        WORKERS,
        validation="builtin:digits/test",
        watch="accuracy",
        # Only the last parameters are scored.
        validate_every=1e9,
        seeds=seeds,
        steps=5 if tiny else ROUNDS,
        batch_size=32,
        batch_of="shard",
        standardize=False,
        alpha=0,
        optimizer="sgd",
        learning_rate=0.5,
    )
    return [
        dict(zip(("aggregator", "attack"), cases[run.method], strict=True))
        | {"seed": run.seed, "accuracy": round(run.score, 5)}
        for run in runs
    ]


def tell(rows: Sequence[Row]) -> list[str]:
    """Return the table of accuracies."""
    attacks = [str(name) for name in distinct(rows, "attack")]
    body = []
    for how in distinct(rows, "aggregator"):
        found = [spread(rows, "accuracy", aggregator=how, attack=name) for name in attacks]
        body.append([str(how), *(each.text() if each else "" for each in found)])
    return table(["aggregate", *attacks], body)


def draw(rows: Sequence[Row], figure: Figure) -> None:
    """Draw the median accuracies as a heat map."""
    attacks, ways = distinct(rows, "attack"), distinct(rows, "aggregator")
    figure.set_size_inches(8.4, 3.6)
    axes = figure.subplots()
    found = [[spread(rows, "accuracy", aggregator=how, attack=name) for name in attacks] for how in ways]
    medians = np.array([[each.median if each else np.nan for each in line] for line in found])
    picture = axes.imshow(medians, vmin=0, vmax=1, cmap="cividis", aspect="auto")
    for (row, column), value in np.ndenumerate(medians):
        each = found[row][column]
        if each is not None:
            colour = "white" if value < 0.6 else "black"
            text = f"{value:.2f}\n{each.low:.2f}–{each.high:.2f}"
            axes.text(column, row, text, ha="center", va="center", color=colour, fontsize=8)
    axes.set_xticks(range(len(attacks)), [str(name).replace(", ", ",\n") for name in attacks])
    axes.set_yticks(range(len(ways)), [str(how) for how in ways])
    tidy(axes, f"Test accuracy, {HOSTILE} of {WORKERS} workers hostile: median and range", "attack", "")
    axes.grid(visible=False)
    axes.spines[:].set_visible(False)
    figure.colorbar(picture, ax=axes, label="accuracy")


EXPERIMENT = Experiment("byzantine", measure, tell, draw)

if __name__ == "__main__":
    command(EXPERIMENT)
