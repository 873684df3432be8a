"""The data sets of the sweep. A name such as `wine:proline` says which column is the label."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import numpy as np
import pandas as pd
from sklearn import datasets

EXAMPLES = Path(__file__).parents[3] / "examples"

SPARSE = "sparse_digits"
SMALL_CLASSES = ["iris", "wine", "breast_cancer", "penguins:sex"]
CLASSES = [*SMALL_CLASSES, "digits", SPARSE]
VALUES = ["diabetes", "wine:proline", "breast_cancer:worst concavity", "penguins:body_mass_g"]
CLICKS = ["clicks:clicked", SPARSE, "cancer_ids"]
RATINGS = ["ink"]

#: A column of rare ids that say nothing about the label. As in a real log, they let a model memorise its rows.
NOISE = "visitor"


@cache
def load(data: str) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return the training rows and the new rows, with the label `y` and the weight `w`."""
    name, _, label = data.partition(":")
    rows = _read(name).rename(columns={label or "target": "y"}).dropna(subset="y").fillna({"sex": "unknown"})
    rng = np.random.default_rng(0)
    rows = rows.assign(w=rng.choice([0.5, 1.0, 3.0], len(rows)))
    is_new = rng.random(len(rows)) < (0.6 if "digits" in name else 0.3)
    return rows[~is_new], rows[is_new]


def features(rows: pd.DataFrame) -> pd.DataFrame:
    return rows.drop(columns=["y", "w"])


def _read(name: str) -> pd.DataFrame:
    if name == "penguins":
        return pd.read_csv(EXAMPLES / "penguins.csv")
    if name == "clicks":
        rows = pd.read_csv(EXAMPLES / "clicks.csv")
        rows[NOISE] = [f"v{number}" for number in np.random.default_rng(1).integers(len(rows), size=len(rows))]
        return rows
    if name == SPARSE:
        x, y = datasets.load_digits(return_X_y=True)
        is_dark = x > 8
        # An svmlight file cannot show that its first or last column is empty.
        is_used = is_dark.mean(axis=0) > 0.01
        return pd.DataFrame(is_dark[:, is_used], dtype=float).add_prefix("c").assign(target=y % 2)
    if name == "cancer_ids":
        x, y = datasets.load_breast_cancer(return_X_y=True, as_frame=True)
        quintiles = x.apply(pd.qcut, q=5, labels=False)
        return ("k" + quintiles.astype(str)).assign(target=y)
    if name == "ink":
        # A real matrix of low rank: images are the users, and pixels the items.
        cells = np.ndenumerate(datasets.load_digits().data[:60])
        ratings = [(f"u{image}", f"i{pixel}", 1 + ink / 4) for (image, pixel), ink in cells]
        return pd.DataFrame(ratings, columns=["user", "item", "target"])
    if name == "diabetes":
        return datasets.load_diabetes(as_frame=True, scaled=False).frame
    return getattr(datasets, f"load_{name}")(as_frame=True).frame
