"""Straggler study: the time to a fixed loss with four workers, one of them five times slower, by mode.

python -m benchmarks.experiments.stragglers [--seeds 0 1 2 3 4]

The server and the workers are real processes. Only the duration of a gradient is simulated: workers sleep. A client
pulls θ continuously and computes the loss on all training examples.
"""

from __future__ import annotations

import math
import os
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.figure import Figure

from benchmarks.experiments.label_skew import digits
from benchmarks.experiments.report import COLOURS, Experiment, Row, command, distinct, spread, tidy
from benchmarks.experiments.slow import SLOWNESS
from benchmarks.page import table
from paramserver import Client, Job
from paramserver.launch.local.cluster import LocalCluster
from paramserver.models.batches import Batch
from paramserver.models.loading.model_names import load_model
from paramserver.models.model import Model, loss_and_gradient
from paramserver.system.supervisor import LocalProcess
from paramserver.tabular.readers.formats import open_source
from paramserver.wire.errors import NotReady

HERE = Path(__file__).parent

FAST_WORKERS, TIMES_SLOWER, STEP_S = 3, 5, 0.01
TARGET, LIMIT_S = 0.3, 5.0
#: Pause between two pulls.
LOOK_S = 0.01

#: The best of 0.1, 0.2, 0.4, 0.8 and 1.6 in every mode, found in virtual time on alike shards.
RATE = 0.8

MODES: dict[str, dict[str, Any]] = {
    "sync": {"mode": "sync"},
    "sync, 1 backup worker": {"mode": "sync", "backup_workers": 1},
    "ssp, staleness 3": {"mode": "ssp", "staleness": 3},
    "async": {"mode": "async"},
    "async, max_delay 8": {"mode": "async", "max_delay": 8},
}
CUTS: dict[str, float | None] = {"alike": None, "skewed": 0.1}


def make_job(seed: int, mode: str, source: Path) -> Job:
    """Return a job that runs until it is stopped. It is so long that `async` never has to limit a shard's lead."""
    return Job.from_dict(
        {
            "task": {"use": "slow.py:SlowMlp", "options": {"seconds": STEP_S}},
            "data": {
                "source": str(source),
                "shards": FAST_WORKERS + 1,
                "contiguous_shards": True,
                "batch_size": 32,
                "batch_of": "shard",
            },
            "train": {"steps": 10**6, "seed": seed, **MODES[mode]},
            "optimizer": {"learning_rate": RATE},
            "server": {"balance": "processes"},
        }
    )


@contextmanager
def cluster() -> Iterator[Client]:
    """Start a server and a worker for each shard. The last worker is slow. Yield a client."""
    with tempfile.TemporaryDirectory() as folder, LocalCluster(0, Path(folder), HERE) as server, ExitStack() as stack:
        for shard in range(FAST_WORKERS + 1):
            arguments = "--unrestricted", "--server", server.address, "--base", str(HERE), "--shards", str(shard)
            os.environ[SLOWNESS] = str(TIMES_SLOWER if shard == FAST_WORKERS else 1)
            try:
                worker = LocalProcess(f"worker-{shard}", Path(folder), "paramserver.worker", *arguments, key=server.key)
            finally:
                del os.environ[SLOWNESS]
            stack.callback(worker.process.wait)
            stack.callback(worker.process.kill)
        with Client(server.address, 30.0, server.check) as client:
            while len(client.status().workers) <= FAST_WORKERS:
                time.sleep(LOOK_S)
            yield client


def seconds_to_target(
    client: Client, job: Job, model: Model, everything: Batch, target: float, limit_s: float
) -> float:
    """Return the time until the loss on all examples reaches the target; infinity after the limit."""
    client.submit(job)
    start = None
    try:
        while True:
            time.sleep(LOOK_S)
            try:
                theta, _ = client.pull()
            except NotReady:
                continue
            now = time.perf_counter()
            start = now if start is None else start
            with np.errstate(over="ignore"):
                loss, _ = loss_and_gradient(model, theta, everything)
            if loss <= target:
                return now - start
            if now - start > limit_s:
                return math.inf
    finally:
        client.stop()


def measure(seeds: Sequence[int], tiny: bool) -> list[Row]:
    """Train in every mode on alike and skewed shards, one run at a time."""
    target, limit_s = (2.2, 5.0) if tiny else (TARGET, LIMIT_S)
    modes = list(MODES)[:2] if tiny else list(MODES)
    model = load_model("mlp", {"hidden": [32]})
    source = open_source("builtin:digits/train")
    x, y = source.read(0, source.rows)
    everything = Batch(x.astype(np.float32), y.astype(np.float32), 10)
    rows: list[Row] = []
    with tempfile.TemporaryDirectory() as folder, cluster() as client:
        for seed in seeds:
            for cut in list(CUTS)[:1] if tiny else CUTS:
                file = Path(folder) / f"{cut}-{seed}.npz"
                x, y = map(np.concatenate, zip(*digits(FAST_WORKERS + 1, CUTS[cut], seed), strict=True))
                np.savez(file, x=x, y=y)
                for mode in modes:
                    job = make_job(seed, mode, file)
                    seconds = seconds_to_target(client, job, model, everything, target, limit_s)
                    version = client.status().version
                    row: Row = {"mode": mode, "shards": cut, "seed": seed, "seconds": round(seconds, 3)}
                    rows.append(row | {"updates": version if math.isfinite(seconds) else math.inf})
    return rows


def tell(rows: Sequence[Row]) -> list[str]:
    """Return the table of times."""
    body = []
    for mode in distinct(rows, "mode"):
        cells = []
        for cut in distinct(rows, "shards"):
            found = [spread(rows, value, mode=mode, shards=cut) for value in ("seconds", "updates")]
            cells += [each.text(digits) for each, digits in zip(found, (2, 0), strict=True) if each]
        body.append([str(mode), *cells])
    heads = [f"{cut} shards: {what}" for cut in distinct(rows, "shards") for what in ("seconds", "updates")]
    return table(["mode", *heads], body)


def draw(rows: Sequence[Row], figure: Figure) -> None:
    """Draw the times as bars, with a dot for each run. Bars of modes that miss the target end at the limit."""
    figure.set_size_inches(8.4, 3.8)
    axes = figure.subplots()
    modes, cuts = distinct(rows, "mode"), distinct(rows, "shards")
    height = 0.8 / len(cuts)
    for number, cut in enumerate(cuts):
        for place, mode in enumerate(modes):
            times = [float(row["seconds"]) for row in rows if row["mode"] == mode and row["shards"] == cut]
            found = spread(rows, "seconds", mode=mode, shards=cut)
            if found is None:
                continue
            y = place + (number - (len(cuts) - 1) / 2) * height
            arrived = math.isfinite(found.median)
            label = f"{cut} shards" if place == 0 else None
            width = found.median if arrived else LIMIT_S
            hatch = None if arrived else "///"
            axes.barh(
                y, width, height * 0.9, color=COLOURS[number], alpha=0.85 if arrived else 0.25, hatch=hatch, label=label
            )
            dots = [seconds for seconds in times if math.isfinite(seconds)]
            axes.plot(dots, [y] * len(dots), "k.", markersize=4)
            text = f" median {found.median:.2f} s" if arrived else f" reached in {found.arrived} of {found.runs} runs"
            axes.text(max([width, *dots]), y, text, va="center", fontsize=8)
    axes.set_yticks(range(len(modes)), [str(mode) for mode in modes])
    axes.invert_yaxis()
    axes.set_xlim(0, LIMIT_S * 1.1)
    title = f"Time to a training loss of {TARGET:g}, one of four workers {TIMES_SLOWER} times slower (dots: runs)"
    tidy(axes, title, "seconds", "")
    axes.grid(visible=False, axis="y")
    axes.legend(fontsize=8, frameon=False, loc="upper right")


EXPERIMENT = Experiment("stragglers", measure, tell, draw)

if __name__ == "__main__":
    command(EXPERIMENT)
