"""Turns a case into the data and the keywords of `ps.train`."""

from __future__ import annotations

from pathlib import Path
from random import Random
from typing import Any

import numpy as np
import pandas as pd
from scipy import sparse
from sklearn import datasets

import paramserver as ps
from tests.sweep.jobs.cases import Case, Keywords
from tests.sweep.jobs.data import CLICKS, SPARSE, features, load
from tests.sweep.jobs.reference import GOOD, Reference

#: The settings that a model must share with the one that it starts from.
SHARED_WITH_START = ("weight", "loss", "hidden", "activation", "rank")


class Problem:
    """A case that is ready to train. `old` is its training data, and `new` is held out."""

    def __init__(self, case: Case, folder: Path) -> None:
        self.case = case
        self.folder = folder
        self.old_rows, self.new_rows = load(case.data)
        if case.order == "sorted":
            self.old_rows = self.old_rows.sort_values("y", kind="stable")
        elif case.order == "shuffled":
            self.old_rows = self.old_rows.sample(frac=1, random_state=case.seed)
        self.old = _in_form(case, self.old_rows, folder / "old")
        self.new = _in_form(case, self.new_rows, folder / "new")
        self.reference = Reference(case.data, case.settings)
        self.keywords = self._keywords()

    def train(self, **changes: Any) -> ps.Result:
        """Train in this process."""
        return ps.train(self.case.model, self.old, workers=0, **self.keywords | changes)

    def _keywords(self) -> Keywords:
        case = self.case
        needed: Keywords = {}
        if case.form in ("frame", "csv", "parquet", "folder"):
            needed["label"] = "y"
        if case.data in CLICKS and case.data != SPARSE:
            needed["hash"] = [*features(self.old_rows)]
        start = self.folder / "start"
        if "start" in case.settings:
            # Yesterday's model is trained on the same rows, so today's must be as good.
            shared = {key: value for key, value in case.settings.items() if key in SHARED_WITH_START}
            ps.train(case.model, self.old, workers=0, run=start, **needed, **shared)
        best = self.reference.best[0]
        target = float(best + GOOD * (self.reference.constant[0] - best))
        suitable = {"validation": self.new, "test": self.new, "start": str(start), "target_loss": target}
        return needed | {key: suitable.get(key, value) for key, value in case.settings.items()}


def _in_form(case: Case, rows: pd.DataFrame, path: Path) -> Any:
    """Return rows in the form of a case. Named columns have a different order in the old and the new rows."""
    x = features(rows).to_numpy()
    y = rows.y.to_numpy()
    if case.form in ("float64", "float32"):
        return x.astype(case.form), y
    if case.form == "csr":
        return sparse.csr_matrix(x), y
    if "weight" not in case.settings:
        rows = rows.drop(columns="w")
    rows = rows[Random(f"{case.seed}{path.name}").sample([*rows], rows.shape[1])]
    if case.form == "frame":
        return rows
    if case.form == "folder":
        path.mkdir()
        for number, part in enumerate(np.array_split(np.arange(len(rows)), 3)):
            rows.iloc[part].to_csv(path / f"{number}.csv", index=False)
        return str(path)
    file = f"{path}.{case.form}"
    if case.form == "svm":
        datasets.dump_svmlight_file(x, y, file)
    elif case.form == "csv":
        rows.to_csv(file, index=False)
    else:
        rows.to_parquet(file, index=False)
    return file
