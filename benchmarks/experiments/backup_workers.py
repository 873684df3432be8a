"""Backup workers: the time to a fixed accuracy if any worker can be slow now and then, by mode.

python -m benchmarks.experiments.backup_workers [--seeds 10]

After Chen et al., "Revisiting Distributed Synchronous SGD", 2016.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import paramserver as ps
from benchmarks.experiments import report

NAME = "backup_workers"

#: One step of ten takes ten times as long.
WORKERS = [[1.0] * 9 + [10.0]] * 8

METHODS: dict[str, dict[str, Any]] = {
    "sync": {},
    "1 backup worker": {"backup_workers": 1},
    "2 backup workers": {"backup_workers": 2},
    "ssp, staleness 3": {"mode": "ssp", "staleness": 3},
    "async": {"mode": "async"},
}

#: Learning rates to try.
RATES = [0.5, 1.0, 2.0, 4.0]


def study(seeds: int) -> ps.Comparison:
    """Train a perceptron on the digits with every method, each with its best learning rate."""
    return ps.compare(
        METHODS,
        "mlp",
        "builtin:digits/train",
        validation="builtin:digits/test",
        workers=WORKERS,
        target=0.95,
        watch="accuracy",
        seeds=seeds,
        learning_rates=RATES,
        max_seconds=500,
        hidden=[32],
        optimizer="sgd",
    )


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command line of the study."""
    parser = argparse.ArgumentParser(prog=f"python -m benchmarks.experiments.{NAME}")
    parser.add_argument("--seeds", type=int, default=10, help="number of runs of each method (default: %(default)s)")
    parser.add_argument("--out", type=Path, default=report.RESULTS, help="folder of the results (default: %(default)s)")
    chosen = parser.parse_args(arguments)
    found = study(chosen.seeds)
    print(found)
    chosen.out.mkdir(parents=True, exist_ok=True)
    found.to_csv(chosen.out / f"{NAME}.csv")
    found.plot(chosen.out / f"{NAME}.png")


if __name__ == "__main__":
    main()
