"""Compression: bytes that workers push until a fixed accuracy, by codec.

python -m benchmarks.experiments.compression [--seeds 0 1 2 3 4]

Counts the tensor bytes of the pushed gradients, without headers and without the parameters that workers pull.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any, get_args

from matplotlib.figure import Figure

import paramserver as ps
from benchmarks.experiments.report import COLOURS, EVERY_ROUND, Experiment, Row, command, distinct, spread, tidy
from benchmarks.page import table
from paramserver.wire.job.schema import WireSection

METHODS = Path(__file__).parents[2] / "examples/methods"
SHARDS, TARGET, RATE, MOST_ROUNDS = 4, 0.95, 0.2, 3000
#: Number of parameters of a perceptron with one hidden layer of 128 for the digits.
SIZE = 64 * 128 + 128 + 128 * 10 + 10

#: The built-in codecs, and the compressors among the examples.
CODECS: dict[str, dict[str, Any]] = {
    **{push: {"push": push} for push in get_args(WireSection.model_fields["push"].annotation)},
    "random 10 %": {"push": f"{METHODS}/random_k.py:RandomK"},
    "signs": {"push": f"{METHODS}/sign.py:Sign"},
    "largest 1 %": {"push": f"{METHODS}/top_k.py:TopK"},
}


def measure(seeds: Sequence[int], tiny: bool) -> list[Row]:
    """Train with every codec until the target."""
    found = ps.compare(
        CODECS,
        "mlp",
        "builtin:digits/train",
        workers=[1.0] * SHARDS,
        validation="builtin:digits/test",
        watch="accuracy",
        target=TARGET,
        validate_every=EVERY_ROUND,
        seeds=seeds,
        hidden=[128],
        steps=10 if tiny else MOST_ROUNDS,
        batch_size=32,
        batch_of="shard",
        standardize=False,
        optimizer="sgd",
        learning_rate=RATE,
    )
    return [
        {
            "codec": run.method,
            "seed": run.seed,
            "best accuracy": round(run.best, 5),
            "rounds": run.updates if run.seconds < math.inf else math.inf,
            "kB": round(run.pushed_bytes / 1000, 1) if run.seconds < math.inf else math.inf,
            "bytes a value": round(run.pushed_bytes / run.gradients / SIZE, 4),
        }
        for run in found.runs
    ]


def tell(rows: Sequence[Row]) -> list[str]:
    """Return the table of bytes and rounds."""
    plain = spread(rows, "kB", codec="full")
    body = []
    for codec in distinct(rows, "codec"):
        found = [spread(rows, value, codec=codec) for value in ("bytes a value", "rounds", "kB", "best accuracy")]
        cells = [each.text(digits) for each, digits in zip(found, (3, 0, 0, 3), strict=True) if each]
        kilobytes = found[2]
        share = ""
        if plain and kilobytes and math.isfinite(kilobytes.median) and math.isfinite(plain.median):
            share = f"{kilobytes.median / plain.median:.3f}"
        body.append([str(codec), *cells, share])
    head = ["wire.push", "bytes a value", f"rounds to {TARGET:g}", "kB pushed until then", "best accuracy seen"]
    return table([*head, "kB against full"], body)


def draw(rows: Sequence[Row], figure: Figure) -> None:
    """Draw bytes and rounds to the target as bars, every run as a dot."""
    figure.set_size_inches(9.6, 3.8)
    codecs = distinct(rows, "codec")
    panels = (
        ("kB", f"kB pushed until {TARGET:.0%} test accuracy"),
        ("rounds", f"rounds until {TARGET:.0%} test accuracy"),
    )
    for number, (axes, (value, title)) in enumerate(zip(figure.subplots(1, 2, sharey=True), panels, strict=True)):
        finite = [float(row[value]) for row in rows if math.isfinite(float(row[value]))]
        for place, codec in enumerate(codecs):
            found = spread(rows, value, codec=codec)
            if found is None or not math.isfinite(found.median):
                axes.text(min(finite, default=1.0), place, " never", va="center", fontsize=8)
                continue
            axes.barh(place, found.median, 0.7, color=COLOURS[number], alpha=0.85)
            runs = [float(row[value]) for row in rows if row["codec"] == codec]
            axes.plot(runs, [place] * len(runs), "k.", markersize=4)
            axes.text(found.high, place, f"  median {found.median:,.0f}", va="center", fontsize=8)
        if finite:
            axes.set_xlim(0, max(finite) * 1.35)
        tidy(axes, title, f"{value} (bar: median, dots: single runs)", "")
        axes.grid(visible=False, axis="y")
    axes.set_yticks(range(len(codecs)), [str(codec) for codec in codecs])
    axes.invert_yaxis()


EXPERIMENT = Experiment("compression", measure, tell, draw)

if __name__ == "__main__":
    command(EXPERIMENT)
