"""Scores the defaults of the sparse models on real data, beside other libraries. See `real_data` for the files.

myFM is a factorization machine that samples its parameters, as libFM does. It needs `pip install myfm "setuptools<81"`.
A library that is not installed is left out.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.metrics import log_loss, root_mean_squared_error
from sklearn.preprocessing import OneHotEncoder

import paramserver as ps
from benchmarks.clicks import vowpal
from benchmarks.clicks.real_data import Split, read_all
from benchmarks.page import table

#: The default rank of our factorization machine.
RANK = 8
SETUPS: dict[str, dict[str, Any]] = {
    "": {"workers": 0},
    ", 32 shards": {"workers": 0, "shards": 32},
    ", `async` with 4 processes": {"workers": 4, "mode": "async"},
}

#: Returns a rating or the probability of a 1 for each test row; None if the model does not suit the data.
Learner = Callable[[Split], NDArray[Any] | None]


def _paramserver(use: str, settings: dict[str, Any], data: Split) -> NDArray[Any] | None:
    if use == ("sparse_logistic_regression" if data.has_ratings else "matrix_factorization"):
        return None
    result = ps.train(use, data.x, data.y, hash=data.ids, **settings)
    return result.predict(data.test_x) if data.has_ratings else result.predict_proba(data.test_x)[:, 1]


def _one_hot(data: Split) -> tuple[Any, Any]:
    if not data.ids:
        return data.x, data.test_x
    encoder = OneHotEncoder(handle_unknown="ignore").fit(data.x)
    return encoder.transform(data.x), encoder.transform(data.test_x)


def _scikit_learn(data: Split) -> NDArray[Any]:
    x, test_x = _one_hot(data)
    if data.has_ratings:
        return np.asarray(Ridge().fit(x, data.y).predict(test_x))
    return np.asarray(LogisticRegression(max_iter=1000).fit(x, data.y).predict_proba(test_x)[:, 1])


def _vowpal(options: str, data: Split) -> NDArray[Any]:
    x, test_x = _one_hot(data)
    return vowpal.learn_and_predict(x, data.y, test_x, options)


def _myfm(data: Split) -> NDArray[Any]:
    from myfm import MyFMClassifier, MyFMRegressor

    x, test_x = _one_hot(data)
    if data.has_ratings:
        return np.asarray(MyFMRegressor(RANK).fit(x, data.y).predict(test_x))
    return np.asarray(MyFMClassifier(RANK).fit(x, data.y).predict_proba(test_x))


def _learners() -> dict[str, Learner]:
    def ours(use: str) -> dict[str, Learner]:
        return {f"`{use}`{name}": partial(_paramserver, use, settings) for name, settings in SETUPS.items()}

    def if_installed(module: str, name: str, learner: Learner) -> dict[str, Learner]:
        if find_spec(module) is None:
            print(f"{name} is left out, because {module} is not installed", file=sys.stderr)
            return {}
        return {name: learner}

    return {
        "constant": lambda data: np.full(len(data.test_y), data.y.mean()),
        **ours("sparse_logistic_regression"),
        "scikit-learn, linear": _scikit_learn,
        **if_installed("vowpalwabbit", "Vowpal Wabbit, linear", partial(_vowpal, "")),
        **ours("factorization_machine"),
        **ours("matrix_factorization"),
        **if_installed("vowpalwabbit", "Vowpal Wabbit, all pairs", partial(_vowpal, "-q ::")),
        **if_installed("myfm", "myFM", _myfm),
    }


def _score(learner: Learner, data: Split) -> str:
    predicted = learner(data)
    if predicted is None:
        return ""
    metric = root_mean_squared_error if data.has_ratings else log_loss
    return f"{metric(data.test_y, predicted):.4f}"


def run(folder: Path) -> list[str]:
    """Return a table of the test log losses, or of the RMSE for ratings."""
    data_sets = read_all(folder)
    body = [["training rows", *(f"{len(data.y):,}" for data in data_sets.values())]]
    for name, learner in _learners().items():
        body.append([name, *(_score(learner, data) for data in data_sets.values())])
        print(*body[-1], file=sys.stderr, flush=True)
    return table(["", *data_sets], body)
