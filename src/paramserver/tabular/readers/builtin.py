"""Small built-in data sets: `builtin:NAME`, `builtin:NAME/train` and `builtin:NAME/test`."""

from __future__ import annotations

from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.tabular.columns.column_roles import ColumnChoice
from paramserver.tabular.readers.memory import as_source
from paramserver.tabular.source import Source
from paramserver.wire.errors import DataError, did_you_mean

Arrays = tuple[NDArray[Any], NDArray[Any]]

#: Seeds of `linear` and of the split. numpy guarantees that its legacy generator never changes.
LINEAR_SEED = 20
SPLIT_SEED = 80


def linear() -> Arrays:
    """Return 1000 points of y = 2x + 1 + 0.1 · N(0, 1), x uniform in [0, 1): float64."""
    random = np.random.RandomState(LINEAR_SEED)
    x = random.uniform(size=(1000, 1))
    return x, 2 * x[:, 0] + 1 + 0.1 * random.standard_normal(1000)


def digits() -> Arrays:
    """Return 1797 images of 8 × 8 pixels, scaled from 0 … 16 to [0, 1], and their digits 0 … 9."""
    table = _numbers("digits.csv.gz", delimiter=",")
    return table[:, :-1] / 16, table[:, -1].astype(np.int64)


def breast_cancer() -> Arrays:
    """Return 569 tumours with 30 features and the labels 0 (malignant) and 1 (benign)."""
    table = _numbers("breast_cancer.csv", delimiter=",", skiprows=1)
    return table[:, :-1], table[:, -1].astype(np.int64)


def diabetes() -> Arrays:
    """Return 442 patients with 10 features and the progression of their disease, 25 … 346.

    Every feature has the mean 0 and the norm 1, as in scikit-learn.
    """
    x = _numbers("diabetes_data_raw.csv.gz")
    x = x - x.mean(axis=0)
    return x / x.std(axis=0) / len(x) ** 0.5, _numbers("diabetes_target.csv.gz")


DATASETS: dict[str, Callable[[], Arrays]] = {each.__name__: each for each in (linear, digits, breast_cancer, diabetes)}


def open_builtin(source: str, choice: ColumnChoice) -> Source:
    """Return a built-in set; `/train` and `/test` are 80 % and 20 % of its rows, always in the same random order.

    Raises:
        DataError: if there is no such set or part, or scikit-learn is missing.
    """
    name, _, part = source.removeprefix("builtin:").partition("/")
    for value, noun, allowed in ((name, "set", [*DATASETS]), (part or "train", "part", ["train", "test"])):
        if value not in allowed:
            raise DataError(
                f"{source!r}: no such {noun}{did_you_mean(value, allowed) or '.'} Allowed: {', '.join(allowed)}"
            )
    x, y = DATASETS[name]()
    if part:
        order = np.random.RandomState(SPLIT_SEED).permutation(len(y))
        tests = len(y) // 5
        rows = order[:tests] if part == "test" else order[tests:]
        x, y = x[rows], y[rows]
    return as_source(source, (x, y), choice)


def _numbers(file: str, **options: Any) -> NDArray[np.float64]:
    """Return the numbers of a data file of scikit-learn, without importing that package, which takes seconds."""
    package = find_spec("sklearn")
    if package is None or package.origin is None:
        raise DataError("this data set needs scikit-learn, which is missing: pip install 'paramserver[sklearn]'")
    return np.loadtxt(Path(package.origin).with_name("datasets") / "data" / file, **options)
