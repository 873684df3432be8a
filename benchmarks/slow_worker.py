"""Compares `async` with `sync` if one of four workers is four times slower: `python -m benchmarks.slow_worker`.

Real processes train a softmax regression on the digits with SGD, and sleep in every step. Both modes compute the same
number of gradients, at the same learning rate. This module computes each loss
itself, on all rows, at the θ that the server returns. For the picture in the README, it also reads θ while a program
trains. Takes about eight minutes.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from pathlib import Path
from threading import Barrier
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

import paramserver as ps
from benchmarks.page import ROOT, environment, table, write_between
from paramserver.models.batches import Batch
from paramserver.wire.security.keys import use_no_key

PAGE, PICTURE = ROOT / "docs/performance.md", ROOT / "docs/slow-worker.svg"

#: How many times as long as the others each worker sleeps.
SLOWNESS = (1, 1, 1, 4)
#: Tells a job's worker its slowness.
SLOWNESS_VARIABLE = "BENCHMARK_SLOWNESS"
#: The learning rate, and the rows of a gradient.
RATE, BATCH = 0.5, 32
PROGRAM_STEPS, PROGRAM_SLEEP_S = 200, 0.02
JOB_SHARDS, JOB_STEPS, JOB_SLEEP_S = 16, 100, 0.015
#: Time between two points of a curve.
READ_EVERY_S = 0.2

Theta = dict[str, NDArray[Any]]


class Run(NamedTuple):
    """The loss of the returned θ, and the seconds from the first step until the workers know that the job is done."""

    loss: float
    seconds: float
    #: For a program, pairs of seconds and loss.
    curve: Sequence[tuple[float, float]] = ()


@cache
def digits() -> tuple[NDArray[Any], NDArray[Any]]:
    """Return the scaled features, shape (1797, 64), and the labels."""
    from sklearn.datasets import load_digits

    x, y = load_digits(return_X_y=True)
    return (x - x.mean(0)) / 8, y


def loss_and_gradient(theta: Theta, x: NDArray[Any], y: NDArray[Any]) -> tuple[float, Theta]:
    """Return the mean cross-entropy and its gradient."""
    scores = x @ theta["w"] + theta["b"]
    error = np.exp(scores - scores.max(1, keepdims=True))
    error /= error.sum(1, keepdims=True)
    loss = -np.log(error[np.arange(len(y)), y]).mean()
    error[np.arange(len(y)), y] -= 1
    return float(loss), {"w": x.T @ error / len(y), "b": error.mean(0)}


def zeros() -> Theta:
    """Return the first θ."""
    return {"w": np.zeros((64, 10)), "b": np.zeros(10)}


class SlowSoftmax:
    """The model of the job. Its gradient takes as long as its worker's environment says."""

    def init(self, _rng: np.random.Generator, _batch: Batch) -> Theta:
        """Return zeros."""
        return zeros()

    def loss_and_grad(self, params: Theta, batch: Batch) -> tuple[float, Theta]:
        """Sleep, and compute."""
        time.sleep(JOB_SLEEP_S * float(os.environ.get(SLOWNESS_VARIABLE, 0)))
        return loss_and_gradient(params, batch.x, batch.labels)


def rank_of_program(
    address: str, seed: int, is_sorted: bool, settings: dict[str, Any], start: Barrier, rank: int
) -> float:
    """Train on a quarter of the rows, and return the seconds from the common start to the end of the loop."""
    x, y = digits()
    order = np.argsort(y, kind="stable") if is_sorted else np.random.default_rng(seed).permutation(len(y))
    own = np.array_split(order, len(SLOWNESS))[rank]
    with ps.connect(address, "digits", init=zeros(), workers=len(SLOWNESS), rank=rank, **settings) as server:
        start.wait()
        began = time.monotonic()
        for step in server.steps():
            rows = np.random.default_rng([seed, rank, step]).choice(own, BATCH, replace=False)
            loss, gradient = loss_and_gradient(server.pull(), x[rows], y[rows])
            time.sleep(PROGRAM_SLEEP_S * SLOWNESS[rank])
            server.push(gradient, BATCH, loss)
        return time.monotonic() - began


def run_program(address: str, seed: int, mode: str, is_sorted: bool) -> Run:
    """Train with a process for each rank. Sorted shards are weighted in `async`."""
    workers = len(SLOWNESS)
    settings: dict[str, Any] = {"steps": PROGRAM_STEPS, "learning_rate": RATE}
    if mode == "async":
        settings = {"updates": PROGRAM_STEPS * workers, "learning_rate": RATE, "weighted": is_sorted}
    context = multiprocessing.get_context("spawn")
    with context.Manager() as manager, ProcessPoolExecutor(workers, context) as pool, ps.Client(address) as client:
        start = manager.Barrier(workers + 1)
        work = partial(rank_of_program, address, seed, is_sorted, settings | {"mode": mode}, start)
        ranks = [pool.submit(work, rank) for rank in range(workers)]
        start.wait(timeout=60)
        began, readings = time.monotonic(), [(0.0, zeros())]
        while wait(ranks, READ_EVERY_S).not_done:
            readings.append((time.monotonic() - began, client.pull("digits")[0]))
        readings.append((max(rank.result() for rank in ranks), client.pull("digits")[0]))
    # The losses are computed afterwards, so that they take no time from the workers.
    curve = [(seconds, loss_and_gradient(theta, *digits())[0]) for seconds, theta in readings]
    seconds, loss = curve[-1]
    return Run(loss, seconds, curve)


def run_job(address: str, seed: int, mode: str) -> Run:
    """Train a job whose shards can move. Its time includes the final scoring."""
    job = ps.Job.from_dict(
        {
            "task": {"use": "benchmarks.slow_worker:SlowSoftmax"},
            "data": {"source": "benchmarks.slow_worker:digits", "shards": JOB_SHARDS, "batch_size": BATCH * JOB_SHARDS},
            "train": {"mode": mode, "steps": JOB_STEPS, "seed": seed, "dtype": "float64"},
            "optimizer": {"name": "sgd", "learning_rate": RATE},
        }
    )
    with ExitStack() as stack, ps.Client(address) as client:
        for slowness in SLOWNESS:
            stack.enter_context(_process("work", "--server", address, **{SLOWNESS_VARIABLE: str(slowness)}))
        while len(client.status().workers) < len(SLOWNESS):
            time.sleep(0.05)
        client.sends_files = False
        client.submit(job)
        # The status says how long training has taken, so the last one before the end dates the first step.
        began = time.monotonic()
        while (status := client.status()).state not in ("done", "failed"):
            if status.state == "train" and not status.reason:
                began = time.monotonic() - status.seconds
            time.sleep(0.02)
        seconds = time.monotonic() - began
        assert status.state == "done", status.reason
        return Run(loss_and_gradient(client.pull()[0], *digits())[0], seconds)


#: The set-up that the picture shows.
DRAWN = "program, shards alike, `updates`"
SET_UPS: dict[str, Callable[[str, int, str], Run]] = {
    DRAWN: partial(run_program, is_sorted=False),
    "program, shards sorted by label, `weighted`": partial(run_program, is_sorted=True),
    f"job file, {JOB_SHARDS} movable shards": run_job,
}


@contextmanager
def _process(*arguments: str, **variables: str) -> Iterator[None]:
    command = [sys.executable, "-m", "paramserver.cli", *arguments]
    process = subprocess.Popen(command, cwd=ROOT, env=os.environ | variables, stderr=subprocess.DEVNULL)
    try:
        yield
    finally:
        process.terminate()
        process.wait()


def _on_new_server(run: Callable[[str, int, str], Run], seed: int, mode: str) -> Run:
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "address")
        with _process("serve", "--no-state", "--listen", "127.0.0.1:0", "--address-file", str(file)):
            while not file.exists():
                time.sleep(0.05)
            return run(file.read_text(encoding="utf-8").strip(), seed, mode)


def measure(repeats: int) -> dict[str, list[list[Run]]]:
    """Return, for each set-up and each seed, a run in `sync` and a run in `async`."""
    return {
        name: [[_on_new_server(run, seed, mode) for mode in ("sync", "async")] for seed in range(repeats)]
        for name, run in SET_UPS.items()
    }


def draw(pairs: list[list[Run]]) -> None:
    """Write the picture of the loss over time, with a line for each run."""
    from matplotlib.figure import Figure

    from benchmarks.experiments.report import COLOURS

    figure = Figure(figsize=(7, 2.8), layout="constrained")
    axes = figure.subplots()
    for mode, runs, colour in zip(("sync", "async"), zip(*pairs, strict=True), COLOURS, strict=False):
        for run in runs:
            [line] = axes.plot(*zip(*run.curve, strict=True), color=colour, linewidth=1, marker="o", markevery=[-1])
        line.set_label(mode)
    axes.set(title="Four workers, one of them four times slower", xlabel="seconds", ylabel="loss on all rows")
    axes.set(xlim=(0, None), ylim=(0, None))
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    figure.savefig(PICTURE, metadata={"Date": None})


def summarise(runs: dict[str, list[list[Run]]]) -> list[str]:
    """Return the table. Each run of `async` is compared with the run of `sync` that has the same seed."""
    body = []
    for name, pairs in runs.items():
        excess = [100 * (other.loss / sync.loss - 1) for sync, other in pairs]
        shares = [other.seconds / sync.seconds for sync, other in pairs]
        sync_s = statistics.median(sync.seconds for sync, _ in pairs)
        body.append([name, f"{_with_range(excess, 1)}", _with_range(shares, 2), f"{sync_s:.1f}"])
    return table(["set-up", "loss above that of `sync`, %", "time, as a share of `sync`", "`sync`, s"], body)


def _with_range(values: list[float], digits: int) -> str:
    return f"{statistics.median(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"


def main() -> None:
    """Measure and print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.slow_worker", description=__doc__)
    parser.add_argument("--write", action="store_true", help=f"update docs/{PAGE.name} and docs/{PICTURE.name}")
    parser.add_argument("--repeats", type=int, default=5)
    chosen = parser.parse_args()
    use_no_key()
    os.environ["OMP_NUM_THREADS"] = "1"
    where = environment()
    runs = measure(chosen.repeats)
    lines = [*summarise(runs), "", where]
    print("\n".join(lines))
    if chosen.write:
        write_between(PAGE, "slow worker", lines)
        draw(runs[DRAWN])


if __name__ == "__main__":
    main()
