"""Times the update of a push outside `sync`, as a part of a step and as a whole step: `python -m benchmarks.parts`.

There are no messages or processes. A whole step is what a single worker's push costs.
"""

from __future__ import annotations

import argparse
import statistics
import time
from typing import Any

import numpy as np

from benchmarks.page import ROOT, environment, table, write_between
from paramserver.server.engine.events import GradientHeader
from paramserver.server.partition.embeddings import row_kernels
from paramserver.server.partition.embeddings.row_sums import RowChunk
from paramserver.server.partition.embeddings.tablestore import TableStore
from paramserver.server.partition.round_sum import GradientValues
from paramserver.server.partition.store import Store
from paramserver.system.linux.malloc import keep_freed_memory
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.program import layout_of, program_job, tables_of
from paramserver.wire.tensors.embeddings import Table
from paramserver.wire.tensors.layout import Array

PAGE = ROOT / "docs/performance.md"

VALUES, WORKERS, PUSHES, REPEATS = 1_000_000, 4, 16, 9
#: The table has this many rows, of which a push has `VALUES` values.
ROWS, WIDTH = 500_000, 32

OPTIMIZERS: dict[str, dict[str, Any]] = {
    "plain SGD": {},
    "momentum": {"momentum": 0.9},
    "Adam": {"optimizer": "adam"},
    "AdamW with `clip_norm`": {"optimizer": "adamw", "clip_norm": 1.0},
    "Adagrad": {"optimizer": "adagrad"},
    "FTRL": {"optimizer": "ftrl"},
}

Push = tuple[Array, list[RowChunk]]


def new_store(workers: int, has_table: bool, settings: dict[str, Any]) -> Store:
    """Return the store of a program in `async`."""
    shapes, tables = ({"w": (1,)}, {"t": Table(WIDTH, 0.1)}) if has_table else ({"w": (VALUES,)}, {})
    job = program_job(shapes, tables, workers, True, {"mode": "async", "learning_rate": 1e-3, **settings})
    layout = layout_of(job)
    rows = TableStore(job, tables_of(job), 0) if has_table else None
    return Store(job, BUILT_IN, layout, [np.ones(layout.size, np.float32)], 0, rows)


def draw(rng: np.random.Generator, has_table: bool) -> Push:
    """Return a gradient."""
    values = rng.standard_normal(VALUES, np.float32)
    if not has_table:
        return values, []
    keys = np.sort(rng.choice(ROWS, VALUES // WIDTH, replace=False))
    return values[:1], [RowChunk({0: slice(0, keys.size)}, keys, values.reshape(-1, WIDTH))]


def push_ms(store: Store, pushes: list[Push]) -> float:
    """Apply some pushes, and return the mean time."""
    began = time.perf_counter()
    for dense, rows in pushes:
        version = store.version
        shard = version % store.round.size
        store.hold((shard, 1), GradientValues(store.cut(dense)), [rows])
        store.apply(version + 1, 1, [GradientHeader("worker", shard, 1, 0, version, 32, 1.0)])
    return 1e3 * (time.perf_counter() - began) / len(pushes)


def compare(has_table: bool, settings: dict[str, Any]) -> list[str]:
    """Return the median times of a whole step and of a part, which are measured in turns."""
    rng = np.random.default_rng(0)
    pushes = [draw(rng, has_table) for _ in range(PUSHES)]
    stores = [new_store(workers, has_table, settings) for workers in (1, WORKERS)]
    times = [[push_ms(store, pushes) for store in stores] for _ in range(REPEATS)]
    return [f"{statistics.median(each):.2f}" for each in zip(*times, strict=True)]


def main() -> None:
    """Measure and print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.parts", description=__doc__)
    parser.add_argument("--write", action="store_true", help=f"update docs/{PAGE.name}")
    chosen = parser.parse_args()
    where = environment()
    # As in a server.
    keep_freed_memory()
    row_kernels.loader.allow()
    body = [[name, *compare(False, settings), *compare(True, settings)] for name, settings in OPTIMIZERS.items()]
    head = ["optimizer", "dense: whole step, ms", "part, ms", "rows: whole step, ms", "part, ms"]
    lines = [*table(head, body), "", where]
    print("\n".join(lines))
    if chosen.write:
        write_between(PAGE, "parts", lines)


if __name__ == "__main__":
    main()
