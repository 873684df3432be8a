"""Trains the example's DeepFM on the real Frappe rows, beside a plain PyTorch loop and, if it is installed, TorchRec.

`python -m benchmarks.deep_fm.frappe FOLDER [--runs 3] [--write]`. FOLDER has `frappe.validation.libfm`, which is used
for training, and `frappe.test.libfm`. Both are in `data/frappe` of the GitHub repository
hexiangnan/neural_factorization_machine. Source: Baltrunas et al., "Frappe" (2015).

For TorchRec, install `fbgemm-gpu-cpu`, then `torchrec` with `--no-deps`, and then its other requirements.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch

import paramserver as ps
from benchmarks import page
from benchmarks.deep_fm.loops import BATCH_SIZE, LABEL, LEARNING_RATE, Outcome, new_module, run_loop
from benchmarks.large_data.cluster import read_usage
from benchmarks.memory import family

FILES = 8
#: The log loss is about lowest after this many epochs.
EPOCHS = 3
#: Processor time is measured in longer runs, between the end of the first epoch and the start of the last.
TIMED_EPOCHS = 12
PLAIN = "plain loop"
PROCESSES: dict[str, Any] = {"workers": 2, "servers": 2}
SETUPS: dict[str, dict[str, Any]] = {
    "one process, 1 shard": {"workers": 0, "shards": 1},
    "one process, 4 shards": {"workers": 0},
    "2 workers and 2 servers, 2 shards": {**PROCESSES, "shards": 2},
    "2 workers and 2 servers, 4 shards": PROCESSES,
    "the same in `async`": {**PROCESSES, "mode": "async"},
}


def read_frappe(file: Path) -> pd.DataFrame:
    """Return the ten ids of each row as text, and its label as 0 or 1."""
    cells = pd.read_csv(file, sep=" ", header=None, dtype=str)
    ids = cells.iloc[:, 1:].map(lambda cell: cell.partition(":")[0]).add_prefix("id")
    return ids.assign(**{LABEL: (cells[0] == "1").astype(int)})


def write_folder(folder: Path, train: pd.DataFrame, test: pd.DataFrame) -> list[str]:
    """Write `train/` and `test.parquet`, and return the names of the ids."""
    (folder / "train").mkdir()
    for number, rows in enumerate(np.array_split(np.arange(len(train)), FILES)):
        train.iloc[rows].to_parquet(folder / "train" / f"part-{number}.parquet", index=False)
    test.to_parquet(folder / "test.parquet", index=False)
    return [name for name in train.columns if name != LABEL]


def train_module(folder: Path, ids: list[str], epochs: int, seed: int, **settings: Any) -> ps.Result:
    """Train as `run_loop` does, but on the files."""
    return ps.train(
        new_module(len(ids), seed),
        folder / "train",
        test=folder / "test.parquet",
        label=LABEL,
        hash=ids,
        loss=torch.nn.BCEWithLogitsLoss(),
        optimizer="adagrad",
        learning_rate=LEARNING_RATE,
        batch_size=BATCH_SIZE,
        epochs=epochs,
        seed=seed,
        **settings,
    )


def run_ours(folder: Path, ids: list[str], settings: dict[str, Any], epochs: int, seed: int) -> Outcome:
    """Return the test loss, and the processor time of all processes for an epoch."""
    samples: list[tuple[float, float]] = []

    def sample(update: ps.Update) -> None:
        if len(samples) < 2 and update.state == "train" and update.epoch >= (epochs - 1 if samples else 1):
            samples.append((update.epoch, read_usage(family(os.getpid()))["cpu_s"]))

    loss = train_module(folder, ids, epochs, seed, progress=sample, **settings).metrics["test_log_loss"]
    if len(samples) < 2:
        return Outcome(loss, np.nan)
    passes, seconds = np.subtract(samples[1], samples[0])
    return Outcome(loss, seconds / passes)


def has_same_bits_after_kills(folder: Path, ids: list[str]) -> bool:
    """Kill a worker and a server during a run, and compare its result with that of one process."""
    clusters: list[ps.LocalCluster] = []
    victims = {"worker-1": 2, "server-1": 5}

    def kill(update: ps.Update) -> None:
        for name in [name for name, epoch in victims.items() if update.state == "train" and update.epoch >= epoch]:
            os.kill(clusters[0].pids()[name], signal.SIGKILL)
            del victims[name]

    disturbed = train_module(
        folder, ids, TIMED_EPOCHS, 0, progress=kill, on_start=clusters.append, snapshot_every_s=1, **PROCESSES
    )
    if victims:
        raise RuntimeError(f"the run ended before {min(victims)} was killed")
    return disturbed.theta_sha256 == train_module(folder, ids, TIMED_EPOCHS, 0, workers=0).theta_sha256


def compare(programs: dict[str, Callable[[int, int], Outcome]], runs: int) -> list[str]:
    """Run the programs in turns, with a new seed each time, and return the table of their results."""
    losses: dict[str, list[float]] = {name: [] for name in programs}
    times: dict[str, list[float]] = {name: [] for name in programs}
    for seed in range(runs):
        for name, program in programs.items():
            losses[name].append(program(EPOCHS, seed).log_loss)
            times[name].append(program(TIMED_EPOCHS, seed).epoch_s)
            print(f"{name}: log loss {losses[name][-1]:.4f}, {times[name][-1]:.2f} s", file=sys.stderr)
    rows = [
        [
            name,
            f"{statistics.median(losses[name]):.4f} ({min(losses[name]):.4f} to {max(losses[name]):.4f})",
            f"{statistics.median(times[name]):.2f} ({min(times[name]):.2f} to {max(times[name]):.2f})",
            f"{statistics.median(times[name]) / statistics.median(times[PLAIN]):.1f}",
        ]
        for name in programs
    ]
    return page.table(["", "test log loss", "processor time of an epoch, s", "ratio"], rows)


def main() -> int:
    """Print the comparison. The exit status is 1 if kills have changed the result."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="has the Frappe files")
    parser.add_argument("--runs", type=page.count, default=3, help="seeds of each program (default: %(default)s)")
    parser.add_argument("--write", action="store_true", help="update docs/performance.md")
    options = parser.parse_args()
    environment = page.environment()
    train, test = (read_frappe(options.folder / f"frappe.{part}.libfm") for part in ("validation", "test"))
    programs: dict[str, Callable[[int, int], Outcome]] = {PLAIN: partial(run_loop, train, test)}
    if find_spec("torchrec"):
        programs[f"TorchRec {version('torchrec')}, one process"] = partial(run_loop, train, test, with_torchrec=True)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        ids = write_folder(folder, train, test)
        programs |= {name: partial(run_ours, folder, ids, settings) for name, settings in SETUPS.items()}
        lines = [*compare(programs, options.runs), "", f"PyTorch {torch.__version__}, {environment}"]
        is_same = has_same_bits_after_kills(folder, ids)
    print(*lines, sep="\n")
    print(f"After killing a worker and a server, the result has {'the same' if is_same else 'OTHER'} bits.")
    if options.write:
        page.write_between(page.ROOT / "docs/performance.md", "deep-fm", lines)
    return not is_same


if __name__ == "__main__":
    sys.exit(main())
