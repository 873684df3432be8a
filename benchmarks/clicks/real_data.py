"""Reads real click and rating data. The files are not in the repository, because some may not be redistributed.

    frappe.validation.libfm, frappe.test.libfm   `data/frappe` in hexiangnan/neural_factorization_machine on GitHub
    u.data                                       MovieLens 100K, from grouplens.org
    a9a.t                                        the test part of a9a, from the LIBSVM data sets

Sources: Baltrunas et al., "Frappe", 2015; Harper and Konstan, "The MovieLens Datasets", 2015; Platt, "Fast Training of
Support Vector Machines Using Sequential Minimal Optimization", 1998.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from sklearn.datasets import load_svmlight_file

from benchmarks.clicks.logs import LABEL

FILES = ("frappe.validation.libfm", "frappe.test.libfm", "u.data", "a9a.t")


class Split(NamedTuple):
    """Training and test rows. The features are a DataFrame of ids, or a sparse matrix."""

    x: Any
    y: NDArray[Any]
    test_x: Any
    test_y: NDArray[Any]

    @property
    def has_ratings(self) -> bool:
        """Whether the labels are values instead of 0 and 1."""
        return bool(self.y.dtype.kind == "f")

    @property
    def ids(self) -> list[str]:
        """The names of the columns; empty for a sparse matrix."""
        return [*getattr(self.x, "columns", ())]


def read_frappe(file: Path) -> pd.DataFrame:
    """Return the ten ids of each row as text, and its label as 0 or 1."""
    cells = pd.read_csv(file, sep=" ", header=None, dtype=str)
    ids = cells.iloc[:, 1:].map(lambda cell: cell.partition(":")[0]).add_prefix("id")
    return ids.assign(**{LABEL: (cells[0] == "1").astype(int)})


def read_all(folder: Path) -> dict[str, Split]:
    """Return the data sets by name. Frappe comes with its test rows; of the others, a random fifth is held out."""
    training, test = (read_frappe(folder / name) for name in FILES[:2])
    frappe = Split(
        training.drop(columns=LABEL), training[LABEL].to_numpy(), test.drop(columns=LABEL), test[LABEL].to_numpy()
    )
    census, income = load_svmlight_file(str(folder / "a9a.t"))
    ratings = pd.read_csv(folder / "u.data", sep="\t", names=["user", "film", "stars", "time"])
    pairs = ratings[["user", "film"]]
    stars = ratings["stars"].to_numpy(float)
    return {
        "Frappe": frappe,
        "a9a": _hold_out(census, (income > 0).astype(int)),
        "MovieLens, liked": _hold_out(pairs, (stars > 3).astype(int)),
        "MovieLens, stars": _hold_out(pairs, stars),
    }


def _hold_out(x: Any, y: NDArray[Any]) -> Split:
    test, training = np.split(np.random.default_rng(0).permutation(len(y)), [len(y) // 5])
    rows = x.iloc if isinstance(x, pd.DataFrame) else x
    return Split(rows[training], y[training], rows[test], y[test])
