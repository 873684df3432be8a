"""A small click log, and short ways to train and score the models for click data on it."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import log_loss

import paramserver as ps
from benchmarks.clicks.logs import LABEL

LINEAR = "sparse_logistic_regression"
FACTORS = "factorization_machine"
IDS = ["user", "ad", "site"]

both_models = pytest.mark.parametrize("use", [LINEAR, FACTORS])


def clicks(rows: int, seed: int, effect: float = 0.7, users: int = 2000) -> pd.DataFrame:
    """Return rows with three columns of ids. The effects of the ids are the same for every seed."""
    rng, truth = np.random.default_rng(seed), np.random.default_rng(99)
    table = pd.DataFrame({name: rng.integers(0, size, rows) for name, size in zip(IDS, (users, 60, 8), strict=True)})
    score = sum(truth.normal(0, effect, 2000)[table[name]] for name in IDS) - 1
    return table.assign(**{LABEL: (rng.random(rows) < 1 / (1 + np.exp(-score))).astype(int)})


def train(use: str, table: pd.DataFrame, **settings: Any) -> ps.Result:
    return ps.train(use, table, **{"label": LABEL, "hash": IDS, "workers": 0, **settings})


def loss(model: Any, test: pd.DataFrame) -> float:
    return float(log_loss(test[LABEL], model.predict_proba(test)))


def constant(training: pd.DataFrame, test: pd.DataFrame) -> float:
    return float(log_loss(test[LABEL], np.full(len(test), training[LABEL].mean())))
