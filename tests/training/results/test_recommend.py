"""Matrix factorization with default settings on a table of users, items and ratings."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from sklearn.linear_model import Ridge
from sklearn.preprocessing import OneHotEncoder

import paramserver as ps

ID_COLUMNS = ["user", "film"]


@pytest.fixture(scope="module")
def ratings() -> pd.DataFrame:
    """Return film ratings from 0 to 100. Half of a rating is personal taste, which averages cannot predict."""
    rng = np.random.default_rng(0)
    users, films = rng.normal(size=(400, 3)), rng.normal(size=(150, 3))
    user, film = rng.integers(0, 400, 16_000), rng.integers(0, 150, 16_000)
    score = users[user, 0] + films[film, 0] + (users[user, 1:] * films[film, 1:]).sum(axis=1) + rng.normal(size=16_000)
    return pd.DataFrame({"user": user + 1000, "film": film + 1, "stars": 50 + 10 * score})


def rmse(values: Any, table: pd.DataFrame) -> float:
    return float(np.sqrt(np.mean((values - table["stars"]) ** 2)))


@pytest.mark.long
def test_predicted_ratings_beat_averages_with_default_settings(ratings: pd.DataFrame) -> None:
    train, test = ratings[:13_000], ratings[13_000:]
    encoder = OneHotEncoder(handle_unknown="ignore").fit(train[ID_COLUMNS])
    averages = (
        Ridge().fit(encoder.transform(train[ID_COLUMNS]), train["stars"]).predict(encoder.transform(test[ID_COLUMNS]))
    )
    result = ps.train("matrix_factorization", train, label="stars", workers=0)
    assert rmse(result.predict(test[ID_COLUMNS]), test) < 0.9 * rmse(averages, test)


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["numbers", "text", "csv"])
def test_recommended_items_keep_their_original_ids(ratings: pd.DataFrame, kind: str, tmp_path: Path) -> None:
    data: Any = ratings.astype(dict.fromkeys(ID_COLUMNS, str)) if kind == "text" else ratings
    if kind == "csv":
        ratings.to_csv(tmp_path / "ratings.csv", index=False)
        data = str(tmp_path / "ratings.csv")
    result = ps.train("matrix_factorization", data, label="stars", workers=0)
    user = "1007" if kind == "text" else 1007
    best = result.recommend(user, 3)
    every = pd.DataFrame({"user": user, "film": np.arange(1, 151)})
    order = np.argsort(-result.predict(every))
    # The films have about equally many ratings, so the ranking hardly changes.
    expected = every["film"].to_numpy()[order][:6].tolist()
    assert {*best.tolist()} <= {*map(str, expected)} if kind == "text" else {*best.tolist()} <= {*expected}
    assert result.recommend(user, 2, exclude=best[:1]).tolist() == best[1:].tolist()
    with pytest.raises(ps.DataError, match=r"'user' has no 5 in the training data"):
        result.recommend(5)


def test_an_extra_column_and_a_model_that_cannot_recommend_are_refused(ratings: pd.DataFrame) -> None:
    with pytest.raises(ps.ModelError, match=r"needs two columns besides the label.* found 3: .*ignore"):
        ps.train("matrix_factorization", ratings.assign(day=1), label="stars", workers=0)
    result = ps.train("logistic_regression", [[0.0], [1.0], [2.0], [3.0]], [0, 0, 1, 1], workers=0)
    with pytest.raises(ps.ModelError, match="only a matrix_factorization recommends"):
        result.recommend(1)


def test_a_few_high_ratings_do_not_make_a_favourite(ratings: pd.DataFrame) -> None:
    rare = pd.DataFrame({"user": [1000, 1001], "film": [999, 999], "stars": [100.0, 100.0]})
    result = ps.train("matrix_factorization", pd.concat([ratings, rare]), label="stars", workers=0)
    assert 999 not in result.recommend(1007, 10)
