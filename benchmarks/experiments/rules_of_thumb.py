"""Draws a picture for each rule of thumb in docs/performance.md.

python -m benchmarks.experiments.rules_of_thumb [--write]

The first three time real processes, so keep the machine idle.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.figure import Figure

import paramserver as ps
from benchmarks.experiments.report import RESULTS, Spread, curve, tidy
from benchmarks.page import environment, write_between
from paramserver.system.cores import usable_cores

PAGE = Path(__file__).parents[2] / "docs/performance.md"

#: Number of timed runs for each point.
REPEATS = 5
#: The values on the horizontal axes.
STEPS, BATCHES, WORKERS = (10, 200, 400, 800), (64, 256, 1024, 4096), (1, 2, 3, 4, 6)
#: Batch sizes on the slow network, the seconds that a worker needs for a row there, and the latency.
FAR_BATCHES, ROW_S, LATENCY_S = (16, 64, 256, 1024), 0.0002, 0.025


def train(workers: int, batch_size: int, steps: int, shards: int = 2) -> ps.Result:
    """Train a network with 200,000 parameters on random data of the shape of Fashion-MNIST."""
    x = np.random.default_rng(0).random((8192, 784), np.float32)
    data = x, x[:, :10].argmax(axis=1)
    return ps.train("mlp", data, hidden=[256], workers=workers, batch_size=batch_size, steps=steps, shards=shards)


def step_s(workers: int, batch_size: int, shards: int = 2) -> float:
    """Return the median seconds of a step."""
    history = train(workers, batch_size, 60, shards).history
    return float(np.median(np.diff([point.seconds for point in history])))


def short_runs(axes: Axes) -> None:
    """Draw the whole time of a training run over its length."""

    def seconds(workers: int, steps: int) -> float:
        began = time.perf_counter()
        train(workers, 2048, steps)
        return time.perf_counter() - began

    for number, (name, workers) in enumerate({"one process": 0, "two workers": 2}.items()):
        points = [(steps, Spread.of([seconds(workers, steps) for _ in range(REPEATS)])) for steps in STEPS]
        curve(axes, number, name, points)
    tidy(axes, "Workers pay off only in longer runs", "steps in the run", "seconds, including the start")
    axes.legend(frameon=False)


def long_gradients(axes: Axes) -> None:
    """Draw the speed-up of two workers over the time that one process needs for a step."""
    points = []
    for batch in BATCHES:
        pairs = [(step_s(0, batch), step_s(2, batch)) for _ in range(REPEATS)]
        alone_ms = 1000 * float(np.median([alone for alone, _ in pairs]))
        points.append((alone_ms, Spread.of([alone / shared for alone, shared in pairs])))
    curve(axes, 1, "", points)
    axes.axhline(1, color="black", linewidth=0.8, linestyle="--", label="as fast as one process")
    axes.set_xscale("log")
    axes.set_xticks([1, 3, 10, 30], ["1", "3", "10", "30"])
    tidy(
        axes,
        "Workers help only if a step takes long enough",
        "milliseconds for a step in one process",
        "speed-up of two workers",
    )
    axes.legend(frameon=False)


def cores(axes: Axes) -> None:
    """Draw the speed over the number of workers."""
    points = [(count, Spread.of([1 / step_s(count, 4096, 12) for _ in range(REPEATS)])) for count in WORKERS]
    curve(axes, 1, "measured speed", points)
    count = usable_cores()
    axes.axvline(count, color="black", linewidth=0.8, linestyle="--", label=f"the machine has {count} cores")
    tidy(axes, "More workers than cores do not help", "worker processes", "steps per second")
    axes.legend(frameon=False)


def larger_batches(axes: Axes) -> None:
    """Draw the virtual time to an accuracy over the batch size, for four workers on a slow network."""
    methods = {
        str(batch): {"batch_size": batch, "workers": [ps.SimulatedWorker(batch / 4 * ROW_S, LATENCY_S)] * 4}
        for batch in FAR_BATCHES
    }
    found = ps.compare(
        methods,
        "mlp",
        "builtin:digits/train",
        validation="builtin:digits/test",
        target=0.93,
        watch="accuracy",
        seeds=REPEATS,
        learning_rates=[0.1, 0.3, 1.0],
        max_seconds=30,
        hidden=[32],
        optimizer="sgd",
    )
    curve(axes, 1, "", [(batch, Spread.of([run.seconds for run in found.of(str(batch))])) for batch in FAR_BATCHES])
    axes.set_xscale("log")
    axes.set_xticks(FAR_BATCHES, [*map(str, FAR_BATCHES)])
    title = f"With {1000 * LATENCY_S:g} ms latency, small batches are slow"
    tidy(axes, title, "rows in a batch", "seconds to 93 % accuracy")


RULES: Sequence[Callable[[Axes], None]] = short_runs, long_gradients, cores, larger_batches


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure, and write the pictures."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.experiments.rules_of_thumb")
    parser.add_argument("--out", type=Path, default=RESULTS, help="folder of the pictures (default: %(default)s)")
    parser.add_argument("--write", action="store_true", help=f"put a description of the machine into docs/{PAGE.name}")
    chosen, machine = parser.parse_args(arguments), environment()
    # The first run imports and compiles code.
    train(0, 16, 1)
    for draw in RULES:
        figure = Figure(figsize=(5.0, 2.8), layout="constrained")
        axes = figure.subplots()
        draw(axes)
        axes.set_ylim(bottom=0)
        axes.minorticks_off()
        with rc_context({"svg.hashsalt": "paramserver"}):
            figure.savefig(chosen.out / f"rule_{draw.__name__}.svg", metadata={"Date": None})
    if chosen.write:
        write_between(PAGE, "machine", [machine])


if __name__ == "__main__":
    main()
