"""Advice in messages can be followed literally, in Python and in a job file."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import paramserver as ps

X = np.linspace(-1, 1, 80).reshape(40, 2)
Y = X @ [1.0, 2.0]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"optimizer": "lbfgs", "mode": "async"}, r"Leave out mode"),
        ({"shards": 10**4}, r"set shards=\d+ or less"),
        ({"optimizer": "sgd", "learning_rate": 1e9, "steps": 500}, r"lower learning_rate=1e\+09"),
    ],
)
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_advice_is_spelled_as_an_argument_of_train(settings: Any, message: str) -> None:
    with pytest.raises(ps.ParamserverError, match=message):
        ps.train("linear_regression", (X, Y), workers=0, **settings)


def test_the_advice_on_an_empty_cell_works_in_python_and_in_a_job_file(tmp_path: Path) -> None:
    table = pd.DataFrame({"a": [1.0, None, 3.0, 4.0], "y": [1.0, 2.0, 3.0, 4.0]})
    with pytest.raises(ps.DataError, match='Set missing="mean" to fill'):
        ps.train("linear_regression", table, label="y", workers=0)
    table.to_csv(tmp_path / "train.csv", index=False)
    text, file = '[task]\nuse = "linear_regression"\n[data]\nsource = "train.csv"\n', tmp_path / "job.toml"
    file.write_text(f'{text}[train]\nmissing="mean"')
    with pytest.raises(ps.JobError, match=r"'missing' belongs in the section \[data\]"):
        ps.Job.from_toml(file)
    file.write_text(f'{text}missing="mean"')
    assert ps.train(ps.Job.from_toml(file), workers=0).status == "done"


def test_a_boolean_is_shown_in_both_spellings(caplog: pytest.LogCaptureFixture) -> None:
    # A process logs each note only once, so the column needs a unique name.
    table = {"told in python": X[:, 0] * 1e5, "y": Y}
    ps.train("mlp", table, "y", standardize=False, learning_rate=0.003, steps=1, workers=0)
    assert "set standardize=True (in a job file: data.standardize = true)" in caplog.text
