"""The processes that use the servers. They import `paramserver` from the checkout that is measured.

`python -m benchmarks.large_data.large_table.clients ACTION LOAD [NUMBER]` runs one of `ACTIONS`. It prints a line of
JSON with the action's result, and the monotonic times at which it began and ended.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import numpy as np

import paramserver as ps
from benchmarks.large_data.large_table.load import NAME, SERVERS, Load, record_step, row_numbers_of
from paramserver.snapshots.files import newest_state
from paramserver.snapshots.parameters import Contents

TIMEOUT_S = 3600
#: Longer than any run, so that the servers write only the snapshots that the benchmark requests.
SNAPSHOT_EVERY_S = 86400
LEARNING_RATE = 0.01
CHECKED_ROWS_PER_BLOCK = 1 << 16


def train(load: Load, steps: int | None = None) -> None:
    """Train as fast as possible. Every gradient is 1, so the optimizer's state counts the updates of each row."""
    settings: dict[str, Any] = {"optimizer": load.kind.optimizer, "learning_rate": LEARNING_RATE, "dtype": "float32"}
    settings["snapshot_every_s"] = SNAPSHOT_EVERY_S
    if load.keys == "new":
        settings["table_max_rows"] = load.row_count
    tables = {NAME: ps.Table(load.kind.dim)}
    with ps.connect(name=NAME, rank=0, workers=1, tables=tables, steps=steps, **settings) as server:
        for step in server.steps():
            record_step(step)
            keys = load.keys_of(step)
            if step >= load.filling_steps:
                server.pull(rows={NAME: keys})
            server.push({NAME: (keys, np.ones((keys.size, load.kind.dim), np.float32))})


def snapshot(_: Load) -> None:
    """Return when the servers have written a snapshot."""
    with _client() as client:
        client.checkpoint()


def read(_: Load) -> int:
    """Read the whole table, and return its number of rows."""
    return len(ps.read(name=NAME, timeout_s=TIMEOUT_S)[f"{NAME}.keys"])


def train_with_validation(load: Load) -> None:
    """Submit a job for `AlwaysImproving`, and raise `RuntimeError` if it ends."""
    shutil.copy(Path(__file__).with_name("model.py"), "model.py")
    np.savez("train.npz", x=np.arange(load.epoch_steps, dtype=float)[:, None], y=np.zeros(load.epoch_steps))
    np.savez("validation.npz", x=np.zeros((1, 1)), y=np.ones(1))
    Path("job.toml").write_text(
        f"""
        task.use = "model.py:AlwaysImproving"
        task.options = {{table_mb = {load.table_mb}, rows = "{load.rows}", keys = "{load.keys}"}}
        data = {{source = "train.npz", validation = "validation.npz", shards = 1, batch_size = 1}}
        train = {{epochs = 1000, dtype = "float32"}}
        optimizer = {{name = "{load.kind.optimizer}", learning_rate = {LEARNING_RATE}}}
        server = {{servers = {SERVERS}, snapshot_every_s = {SNAPSHOT_EVERY_S}}}
        """,
        encoding="utf-8",
    )
    with _client() as client:
        client.submit("job.toml")
        while (status := client.status()).state not in ("done", "stopped", "failed"):
            time.sleep(1)
    raise RuntimeError(status.reason)


def best_version(_: Load) -> int:
    """Return the version with the best validation score."""
    with _client() as client:
        return client.status().message.best.version


def stored_rows(_: Load) -> int:
    """Return the number of rows that the servers store."""
    with _client() as client:
        return client.status().table_rows[NAME]


def is_exact(load: Load) -> bool:
    """Return whether the newest snapshot has every row once, with exactly the updates of the steps before it."""
    parts = newest_state(Path("state"), SERVERS)
    counts = np.zeros(load.row_count, np.uint32)
    for step in range(parts[0].version):
        counts[load.row_numbers(step)] += 1
    is_seen = np.zeros(load.row_count, bool)
    # Rows with the same number of updates must have the same values. NaN stands for a number that has not occurred.
    value_by_count = np.full(parts[0].version + 1, np.nan, np.float32)
    tables = [cast(Contents, part.parameters.tables[NAME]) for part in parts if part.parameters is not None]
    for table in tables:
        for first in range(0, table.keys.size, CHECKED_ROWS_PER_BLOCK):
            block = slice(first, first + CHECKED_ROWS_PER_BLOCK)
            numbers = row_numbers_of(table.keys[block])
            if numbers.min() < 0 or numbers.max() >= load.row_count:
                return False
            is_seen[numbers] = True
            expected = counts[numbers]
            rows = table.rows[block]
            is_first = np.isnan(value_by_count[expected])
            value_by_count[expected[is_first]] = rows[is_first, 0]
            has_counts = (np.rint(table.state[load.kind.square_sum][block]) == expected[:, None]).all()
            if not has_counts or (rows != value_by_count[expected, None]).any():
                return False
    return bool(is_seen.all()) and sum(table.keys.size for table in tables) == load.row_count


def _client() -> ps.Client:
    return ps.Client(os.environ["PARAMSERVER_SERVER"].split(",")[0], timeout_s=TIMEOUT_S)


ACTIONS: list[Callable[..., object]] = [
    train,
    snapshot,
    read,
    train_with_validation,
    best_version,
    stored_rows,
    is_exact,
]


def main() -> None:
    """Run the action that the command line names."""
    name, load, *numbers = sys.argv[1:]
    action = next(each for each in ACTIONS if each.__name__ == name)
    began = time.monotonic()
    result = action(Load(*json.loads(load)), *map(int, numbers))
    print(json.dumps({"began": began, "ended": time.monotonic(), "result": result}))


if __name__ == "__main__":
    main()
