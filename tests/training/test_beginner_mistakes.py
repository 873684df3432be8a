"""Typical first attempts either work or get an error that names the remedy."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
import pytest

import paramserver as ps

RNG = np.random.default_rng(0)
PEOPLE = pd.DataFrame({"income": RNG.normal(50_000, 9_000, 400), "city": RNG.choice(["Graz", "Oslo"], 400)})
PEOPLE["rich"] = np.where(PEOPLE["income"] > 50_000, "yes", "no")


class Flat:
    """Its predictions have a second axis, so numpy compares each of them with every label."""

    def init(self, _rng: Any, batch: Any) -> dict[str, Any]:
        return {"w": np.zeros((batch.x.shape[1], 1))}

    def predict(self, params: Any, batch: Any) -> Any:
        return batch.x @ params["w"]

    def loss(self, params: Any, batch: Any) -> Any:
        return np.mean((self.predict(params, batch) - batch.y) ** 2)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("model", "label"), [("softmax_regression", "rich"), ("logistic_regression", "rich"), ("mlp", "rich")]
)
def test_raw_columns_and_no_settings_are_enough(model: str, label: str) -> None:
    result = ps.train(model, PEOPLE, label=label, test=PEOPLE, workers=0)
    assert result.metrics["test_accuracy"] > 0.95


@pytest.mark.long
def test_features_and_labels_can_be_passed_separately() -> None:
    x, y = PEOPLE[["income"]], PEOPLE["rich"]
    assert (ps.train("mlp", x, y, workers=0).theta_sha256) == ps.train("mlp", (x, y), workers=0).theta_sha256


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (
            lambda: ps.train("linear_regression", PEOPLE, label="rich", workers=0),
            "predicts numbers, but the label is text",
        ),
        (lambda: ps.train("mlp", PEOPLE, label=PEOPLE["rich"]), "label is of type Series; the name of a column"),
        (
            lambda: ps.train(Flat, RNG.normal(size=(9, 2)), np.ones(9), workers=0),
            r"shape \(2, 1\) for labels of shape \(2,\)",
        ),
    ],
)
def test_an_error_names_the_remedy(call: Any, message: str) -> None:
    with pytest.raises(ps.RequestError, match=message):
        call()


def test_invalid_input_to_predict_is_named() -> None:
    result = ps.train("softmax_regression", PEOPLE, label="rich", steps=5, workers=0)
    with pytest.raises(ps.DataError, match=r"df\.iloc\[\[0\]\]"):
        result.predict(PEOPLE.iloc[0])
    with pytest.raises(ps.DataError, match=r"df\.iloc\[\[0\]\]"):
        result.predict({"income": 3.0, "city": "Graz"})
    gap = PEOPLE[:3].assign(income=[1.0, np.nan, 2.0])
    with pytest.raises(ps.DataError, match=r"row 1, counted from 0: feature 'income' is empty.*missing='mean'"):
        result.predict(gap)


@pytest.mark.parametrize("gaps", [0, 100])
def test_a_warning_about_large_values_does_not_depend_on_missing_values(gaps: int) -> None:
    table = PEOPLE.copy()
    table.loc[:: 400 // gaps if gaps else 500, "income"] = np.nan
    result = ps.train(
        "mlp", table, label="rich", missing="mean", standardize=False, learning_rate=0.003, steps=1, workers=0
    )
    assert result.data is not None
    assert "feature 'income' has large values" in " ".join(result.data.notes)


def test_thousands_separators_are_not_mistaken_for_decimal_points(tmp_path: Any) -> None:
    rows = "\n".join(f"{number},{number % 2}" for number in range(20))
    (tmp_path / "prices.csv").write_text(f'price,y\n{rows}\n"878,600",1\n')
    given: dict[str, Any] = {"label": "y", "steps": 1, "workers": 0}
    with pytest.raises(
        ps.RequestError, match=r":22: column 'price' holds .* '878,600': correct the cell, convert the column"
    ):
        ps.train("mlp", str(tmp_path / "prices.csv"), **given)
