"""Errors of `train` speak of its arguments, and those of a job file of its keys."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import paramserver as ps
from paramserver.client.settings.python_words import in_python

X = np.linspace(-1, 1, 80).reshape(40, 2)
Y = X @ [1.0, 2.0]


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("set data.standardize = true, or data.ignore", "set standardize=True, or ignore"),
        ('Set missing = "mean" to fill such cells.', 'Set missing="mean" to fill such cells.'),
        ('set the option output = "classes" if', 'set output="classes" if'),
        ("lower optimizer.learning_rate = 0.1, or", "lower learning_rate=0.1, or"),
        ("optimizer.name = 'lbfgs': set data.batch_size = 0", "optimizer='lbfgs': set batch_size=0"),
        (
            "set optimizer.groups = [{ tensors = ['a', 'b'], average = true }]",
            "set groups=[{ \"tensors\": ['a', 'b'], \"average\": True }]",
        ),
        ("train(): 'train.epochs' is -1", "train(): 'epochs' is -1"),
        ("train(): train: epochs = 2.0 and steps = 3 are set", "train(): epochs=2.0 and steps=3 are set"),
        # These are no settings.
        (
            "column 'data.label' in /tmp/data.test/train.steps.csv",
            "column 'data.label' in /tmp/data.test/train.steps.csv",
        ),
        ("x = 3 and mysteps = 4", "x = 3 and mysteps = 4"),
    ],
)
def test_settings_are_arguments(message: str, expected: str) -> None:
    assert in_python(message) == expected
    assert in_python(expected) == expected


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"epochs": -1}, r"^train\(\): 'epochs' is -1"),
        ({"epochs": 2, "steps": 3}, r"^train\(\): epochs=2\.0 and steps=3 are both set"),
        ({"early_stopping": 3}, r"early_stopping=3 needs validation, the data"),
        ({"optimizer": "lbfgs", "mode": "async"}, r"mode='async' cannot .* optimizer='lbfgs': set mode='sync'"),
        ({"optimizer": "sgd", "learning_rate": 1e9, "steps": 500}, r"lower learning_rate=1e\+09"),
    ],
)
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_train_answers_in_python(settings: Any, message: str) -> None:
    with pytest.raises(ps.ParamserverError, match=message):
        ps.train("linear_regression", (X, Y), workers=0, **settings)


def test_an_empty_cell_names_the_argument_here_and_the_key_in_a_job(tmp_path: Path) -> None:
    table = pd.DataFrame({"a": [1.0, None, 3.0, 4.0], "y": [1.0, 2.0, 3.0, 4.0]})
    with pytest.raises(ps.DataError, match='Set missing="mean" to fill'):
        ps.train("linear_regression", table, label="y", workers=0)
    table.to_csv(tmp_path / "train.csv", index=False)
    job = ps.Job.from_dict({"task": {"use": "linear_regression"}, "data": {"source": str(tmp_path / "train.csv")}})
    with pytest.raises(ps.DataError, match='Set missing = "mean" to fill'):
        ps.train(job, workers=0)


def test_notes_are_logged_in_python(caplog: pytest.LogCaptureFixture) -> None:
    # The same note is logged only once in a process, so the column has a title of its own.
    table = {"told in python": X[:, 0] * 1e5, "y": Y}
    ps.train("mlp", table, "y", standardize=False, steps=1, workers=0)
    assert "set standardize=True" in caplog.text
