"""Trains the example's DeepFM on the real Frappe rows, beside a plain PyTorch loop and, if it is installed, TorchRec.

`python -m benchmarks.deep_fm.frappe FOLDER [--only loss] [--write]`. FOLDER has `frappe.validation.libfm`, which is
used for training, and `frappe.test.libfm`. Both are in `data/frappe` of the GitHub repository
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
from benchmarks.clicks.real_data import read_frappe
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
#: In `sync`, the number of processes does not affect the loss, so it is measured only in the last two setups.
ONLY_TIMED = [*SETUPS][:-2]

#: Takes the number of epochs and a seed.
Program = Callable[[int, int], Outcome]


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


def in_turns(programs: dict[str, Program], epochs: int, seeds: int) -> dict[str, list[Outcome]]:
    """Run every program with every seed."""
    outcomes: dict[str, list[Outcome]] = {name: [] for name in programs}
    for seed in range(seeds):
        for name, program in programs.items():
            outcomes[name].append(program(epochs, seed))
            print(f"{name}, seed {seed}: {outcomes[name][-1]}", file=sys.stderr)
    return outcomes


def loss_table(programs: dict[str, Program], seeds: int) -> list[str]:
    """Return the mean losses. Many seeds are needed, because seeds differ more than the programs do."""
    scored = {name: program for name, program in programs.items() if name not in ONLY_TIMED}
    rows = []
    for name, outcomes in in_turns(scored, EPOCHS, seeds).items():
        losses = [each.log_loss for each in outcomes]
        rows.append([name, f"{statistics.mean(losses):.4f}", f"{min(losses):.3f} to {max(losses):.3f}"])
    return page.table([f"test log loss, {seeds} seeds", "mean", "range"], rows)


def time_table(programs: dict[str, Program], runs: int) -> list[str]:
    """Return the median times with their ranges."""
    times = {name: [each.epoch_s for each in run] for name, run in in_turns(programs, TIMED_EPOCHS, runs).items()}
    rows = []
    for name, seconds in times.items():
        median = statistics.median(seconds)
        ratio = median / statistics.median(times[PLAIN])
        rows.append([name, f"{median:.2f} ({min(seconds):.2f} to {max(seconds):.2f})", f"{ratio:.1f}"])
    return page.table(["one epoch", "processor time, s", "ratio"], rows)


def main() -> int:
    """Print the comparison. The exit status is 1 if kills have changed the result."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="has the Frappe files")
    parser.add_argument("--only", choices=["loss", "time"], help="measure only this")
    parser.add_argument("--seeds", type=page.count, default=20, help="runs for the loss (default: %(default)s)")
    parser.add_argument("--runs", type=page.count, default=5, help="runs for the time (default: %(default)s)")
    parser.add_argument("--write", action="store_true", help="update docs/performance.md")
    options = parser.parse_args()
    environment = f"PyTorch {torch.__version__}, {page.environment()}"
    train, test = (read_frappe(options.folder / f"frappe.{part}.libfm") for part in ("validation", "test"))
    programs: dict[str, Program] = {PLAIN: partial(run_loop, train, test)}
    if find_spec("torchrec"):
        programs[f"TorchRec {version('torchrec')}, one process"] = partial(run_loop, train, test, with_torchrec=True)
    tables = {}
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        ids = write_folder(folder, train, test)
        programs |= {name: partial(run_ours, folder, ids, settings) for name, settings in SETUPS.items()}
        if options.only != "time":
            tables["deep-fm-loss"] = loss_table(programs, options.seeds)
        if options.only != "loss":
            tables["deep-fm-time"] = [*time_table(programs, options.runs), "", environment]
        is_same = has_same_bits_after_kills(folder, ids)
    for name, lines in tables.items():
        print(*lines, "", sep="\n")
        if options.write:
            page.write_between(page.ROOT / "docs/performance.md", name, lines)
    print(f"After killing a worker and a server, the result has {'the same' if is_same else 'OTHER'} bits.")
    return not is_same


if __name__ == "__main__":
    sys.exit(main())
