"""Jobs whose embedding tables have a chosen size, and their data."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.large_data.table import MB

RANK = 64
KEYS_PER_ROW = 10
#: The number of rows in the validation data, and in the data of the next day.
SAMPLE_ROWS = 100


class LargeModel(NamedTuple):
    """A built-in model with embedding tables."""

    #: The section `task` of a job file.
    task: str
    #: The size of a key and its row, summed over all tables.
    key_bytes: int

    def keys(self, megabytes: float) -> int:
        """Return the number of keys that gives the tables this size."""
        return KEYS_PER_ROW * int(megabytes * MB / self.key_bytes / KEYS_PER_ROW)

    def job(self, source: str, epochs: int) -> str:
        """Return a job file, to which lines can be added."""
        # A step has only 4,096 examples, so it needs a small part of the table, as with real click data.
        return f'{self.task}data.source = "{source}"\ntrain.epochs = {epochs}\ntrain.local_steps = 16\n'

    def next_day_job(self) -> str:
        """Return a job file that starts from the result in `runs/day1`."""
        return self.job("day2.svm", epochs=1) + 'task.start = "runs/day1"\n'


WIDE = LargeModel(
    f'task.use = "factorization_machine"\ntask.options.rank = {RANK}\n', (8 + 4 * (RANK + 1)) + (8 + 4 * 3)
)
NARROW = LargeModel('task.use = "sparse_logistic_regression"\n', 8 + 4 * 3)

#: The line of a job file that adds validation after every epoch.
VALIDATION = 'data.validation = "validation.svm"\n'


def write_days(folder: Path, keys: int) -> None:
    """Write the svmlight files `day1.svm`, `validation.svm` and `day2.svm`.

    Every key occurs once in `day1.svm`, so the tables are full after one epoch. The validation rows are training rows,
    so their loss keeps falling, and the best parameters are the last ones. Half of the keys in `day2.svm` are new.
    """
    shuffled = 1 + np.random.default_rng(0).permutation(keys)
    rows = np.sort(shuffled.reshape(-1, KEYS_PER_ROW))
    known = rows[: SAMPLE_ROWS // 2]
    _write_rows(folder / "day1.svm", rows)
    _write_rows(folder / "validation.svm", rows[:SAMPLE_ROWS])
    _write_rows(folder / "day2.svm", np.concatenate([known, known + keys]))


def _write_rows(path: Path, rows: np.ndarray) -> None:
    labels = rows[:, 0] % 2
    np.savetxt(path, np.column_stack([labels, rows]), "%d" + " %d:1" * KEYS_PER_ROW)
