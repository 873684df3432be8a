"""Trains Vowpal Wabbit on a log or a sparse matrix, with its default update."""

from __future__ import annotations

import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from benchmarks.clicks.logs import LABEL

#: With 2²⁴ weights, few ids share one.
OPTIONS = "--loss_function logistic -b 24 --quiet"


def write(table: pd.DataFrame, file: Path) -> None:
    """Write a log in the format of Vowpal Wabbit. Numbers stay as they are, and empty cells are left out."""
    cells = [pa.array(np.where(table[LABEL], "1 |", "-1 |"))]
    for name in table.columns.drop(LABEL):
        separator = "=" if isinstance(table[name].dtype, pd.CategoricalDtype) else ":"
        cells.append(pc.binary_join_element_wise(name, pa.array(table[name]).cast(pa.string()), separator))
    lines = pc.binary_join_element_wise(*cells, " ", null_handling="skip")
    with file.open("w", encoding="utf-8") as opened:
        for start in range(0, len(lines), 100_000):
            opened.write("\n".join(lines[start : start + 100_000].to_pylist()) + "\n")


def train(training: Path) -> float:
    """Make one pass over a file that `write` has written, save the model beside it, and return the processor time."""
    from vowpalwabbit import Workspace

    began = time.process_time()
    Workspace(f"{OPTIONS} -d {training} -f {training}.model").finish()
    return time.process_time() - began


def predict(training: Path, test: Path) -> NDArray[np.float64]:
    """Return the probability of a click for each test row, from the model that `train` has saved."""
    from vowpalwabbit import Workspace

    Workspace(f"-d {test} -i {training}.model -t --quiet -p {test}.answers --link logistic").finish()
    return np.loadtxt(f"{test}.answers")


def learn_and_predict(x: Any, y: NDArray[Any], test_x: Any, options: str) -> NDArray[np.float64]:
    """Make one pass over a csr matrix. Return for each test row the probability of a 1, or a value if y is float."""
    from vowpalwabbit import Workspace

    if y.dtype.kind != "f":
        y = 2 * y - 1
        options += " --loss_function logistic --link logistic"
    model = Workspace(f"-b 24 --quiet {options}")
    for label, line in zip(y, _lines(x), strict=True):
        model.learn(f"{label} {line}")
    return np.array([model.predict(line) for line in _lines(test_x)])


def _lines(x: Any) -> list[str]:
    cells = [f"{key}:{value:g}" for key, value in zip(x.indices, x.data, strict=True)]
    return [f"|f {' '.join(cells[start:stop])}" for start, stop in pairwise(x.indptr)]
