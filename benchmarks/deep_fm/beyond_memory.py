"""Trains the example's DeepFM on generated files that are as large as its table, and measures every process's memory.

`python -m benchmarks.deep_fm.beyond_memory [--data-mb 600] [--table-mb 1000]`. The processes share no cache, and talk
over TCP. `peak_mb` is the largest private memory of a process with its children. The exit status is 1 if a worker or a
client needs more than `--limit-mb`.
"""

from __future__ import annotations

import argparse
import json
import shutil
import signal
import sys
import tempfile
from pathlib import Path

import numpy as np
import pyarrow as pa
from pyarrow import parquet

from benchmarks.large_data.cluster import MeasuredCluster
from benchmarks.large_data.table import MB, size_mb
from benchmarks.page import ROOT

DIM = 63
ROW_BYTES = 4 * (1 + DIM)
ADS = 1000
NUMBERS = 24
ROWS_PER_FILE = 200_000

NETWORK = f"""
import torch
from deep_fm import DeepFM
from paramserver.torch import Model

def network():
    return Model(lambda: DeepFM(2, numbers={NUMBERS}, dim={DIM}), torch.nn.BCEWithLogitsLoss())
"""
JOB = """
task.use = "net.py:network"
data.source = "train"
data.validation = "today.parquet"
data.test = "today.parquet"
data.label = "clicked"
data.hash = ["user", "ad"]
data.ignore = ["request"]
data.batch_size = 8192
optimizer.name = "adagrad"
optimizer.learning_rate = 0.02
train.epochs = 1
"""


def write_day(file: Path, day: int, users: int) -> None:
    """Write requests that go through the users in turn, so that every user gets a row of the table."""
    rng = np.random.default_rng(day)
    requests = day * ROWS_PER_FILE + np.arange(ROWS_PER_FILE)
    ads = rng.integers(ADS, size=ROWS_PER_FILE)
    numbers = rng.standard_normal((NUMBERS, ROWS_PER_FILE), np.float32)
    logits = 2 * np.sin(ads) + numbers[0] - 1
    columns = {"request": requests, "user": 10**12 + requests % users, "ad": ads}
    columns |= {f"number{index}": values for index, values in enumerate(numbers)}
    columns["clicked"] = rng.random(ROWS_PER_FILE) < 1 / (1 + np.exp(-logits))
    parquet.write_table(pa.table(columns), file)


def write_project(base: Path, data_mb: float, table_mb: float) -> None:
    """Write the code and the data."""
    shutil.copy(ROOT / "examples" / "deep_fm.py", base)
    (base / "net.py").write_text(NETWORK, encoding="utf-8")
    (base / "train").mkdir()
    users = int(table_mb * MB / ROW_BYTES)
    day = 0
    while size_mb(base / "train") < data_mb or day * ROWS_PER_FILE < users:
        write_day(base / "train" / f"day-{day:03}.parquet", day, users)
        day += 1
    write_day(base / "today.parquet", day, users)


def main(arguments: list[str] | None = None) -> int:
    """Train, predict the training files, and print one line of JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data-mb", type=int, default=600, help="minimum size of the files")
    parser.add_argument("--table-mb", type=int, default=1000, help="size of the stored rows")
    parser.add_argument("--limit-mb", type=int, default=700, help="memory that a worker or a client may need")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory() as folder, MeasuredCluster(Path(folder)) as cluster:
        base = Path(folder)
        write_project(base, options.data_mb, options.table_mb)
        cluster.serve(servers=2, workers=2)
        cluster.train(JOB, base / "run")
        outputs = ["--copy", "request", "--probabilities", "--out", "out.parquet"]
        cluster.run("predict", "predict", "run", "train", "--base", ".", *outputs)
        peaks = {name: round(figures["peak_mb"]) for name, figures in cluster.figures().items()}
        result = {
            "data_mb": round(size_mb(base / "train")),
            "model_mb": round(size_mb(base / "run/theta.safetensors")),
            "predictions": parquet.read_metadata(base / "out.parquet").num_rows,
            "metrics": json.loads((base / "run/result.json").read_text(encoding="utf-8"))["metrics"],
            "peak_mb": peaks,
        }
    print(json.dumps(result))
    return any(peak > options.limit_mb for name, peak in peaks.items() if not name.startswith("server"))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.exit(main())
