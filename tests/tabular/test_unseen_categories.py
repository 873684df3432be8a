"""A category that training never saw gets the mean weight of its column, by frequency."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from scipy.special import logit
from sklearn.metrics import log_loss

import paramserver as ps

SHARES = [0.9, 0.08, 0.02]


def visits(rows: int, seed: int, shares: list[float] = SHARES) -> pd.DataFrame:
    """Return rows in which the rare cities buy far more often."""
    rng = np.random.default_rng(seed)
    city = rng.choice(len(shares), rows, p=shares)
    x = rng.normal(size=rows)
    bought = (rng.logistic(size=rows) < x + 2 * np.minimum(city, 2) - 2).astype(int)
    return pd.DataFrame({"city": [f"city {each}" for each in city], "x": x, "bought": bought})


def assert_unseen_is_the_mean(model: Any, training: pd.DataFrame) -> None:
    shares = training["city"].value_counts(normalize=True)
    *known, unseen = logit(model.predict_proba(pd.DataFrame({"city": [*shares.index, "new"], "x": 0.5}))[:, 1])
    assert np.ptp(known) > 1
    assert unseen == pytest.approx(shares.to_numpy() @ known, abs=1e-4)


@pytest.mark.parametrize(
    ("use", "settings"),
    [
        ("logistic_regression", {}),
        ("logistic_regression", {"standardize": False}),
        ("logistic_regression", {"mode": "async"}),
        ("softmax_regression", {}),
        ("mlp", {"hidden": [], "learning_rate": 0.05, "epochs": 10}),
    ],
    ids=str,
)
def test_predictions_scores_and_the_saved_model_agree(tmp_path: Path, use: str, settings: dict[str, Any]) -> None:
    training, new = visits(3000, 0), visits(500, 1).assign(city="new")
    result = ps.train(use, training, label="bought", validation=new, test=new, workers=0, **settings)
    result.save(tmp_path)
    assert_unseen_is_the_mean(ps.load(tmp_path), training)
    expected = log_loss(new["bought"], result.predict_proba(new))
    assert result.metrics["test_log_loss"] == pytest.approx(expected, abs=1e-5)
    assert result.evaluate(new)["log_loss"] == pytest.approx(expected, abs=1e-5)
    assert result.best.metrics["log_loss"] == pytest.approx(expected, abs=1e-5)


def test_sparse_rows_of_many_categories_get_the_mean_too() -> None:
    training = visits(6000, 0, [0.7] + [0.002] * 150)
    assert_unseen_is_the_mean(ps.train("logistic_regression", training, label="bought", workers=0), training)


def test_the_next_day_keeps_the_frequencies_of_the_first() -> None:
    first = visits(3000, 0)
    model = ps.train("logistic_regression", first, label="bought", workers=0)
    for seed in (1, 2):
        model = ps.train("logistic_regression", visits(200, seed, [0.5, 0.5]), label="bought", start=model, workers=0)
    assert_unseen_is_the_mean(model, first)


@pytest.mark.parametrize("name", ["shop_id", "shopId"])
def test_a_number_named_like_an_id_gets_the_advice_to_hash_it(name: str) -> None:
    table = visits(200, 0).assign(**{name: np.arange(200) % 20, "paid": 1})
    (note,) = ps.train("logistic_regression", table, label="bought", workers=0).data.notes
    assert f"column {name!r}" in note
    assert "add it to `hash`" in note
