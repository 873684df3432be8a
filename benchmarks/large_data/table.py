"""The table on which these benchmarks train, and the job for it."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pyarrow as pa
from pyarrow import parquet

MB = 1_000_000
FEATURES = 49
ROW_BYTES = 4 * (FEATURES + 1)
FILE_MB = 25
FILES_PER_DAY = 2

#: Lines of a job file that replace the default method with one pass in mini-batches.
MINI_BATCHES = "data.batch_size = 8192\ntrain.epochs = 1\n"


def table_job(source: str) -> str:
    """Return a job file with default settings, to which lines can be added."""
    return f'task.use = "logistic_regression"\ndata.source = "{source}"\ndata.label = "y"\n'


def write_table(folder: Path, megabytes: float, seed: int = 0, by_day: bool = False) -> None:
    """Write Parquet files with float32 features and a noisy label `y`, optionally in subfolders such as `day=3`."""
    random = np.random.default_rng(seed)
    files = max(1, round(megabytes / FILE_MB))
    rows = int(megabytes * MB / ROW_BYTES / files)
    for number in range(files):
        columns = {f"x{index}": random.standard_normal(rows, np.float32) for index in range(FEATURES)}
        is_positive = columns["x0"] + columns["x1"] + random.standard_normal(rows) > 0
        table = pa.table({**columns, "y": is_positive.astype(np.int32)})
        parent = folder / f"day={number // FILES_PER_DAY}" if by_day else folder
        parent.mkdir(parents=True, exist_ok=True)
        parquet.write_table(table, parent / f"part-{number}.parquet", use_dictionary=False)


def size_mb(path: Path) -> float:
    """Return the size of a file, or of all files below a folder."""
    return sum(each.stat().st_size for each in [path, *path.rglob("*")] if each.is_file()) / MB
