"""Scores and predictions in blocks are those of all rows."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from scipy import sparse
from sklearn import metrics

import paramserver as ps
from paramserver.cli.model_commands import predict
from paramserver.models import score_total
from paramserver.tabular.models.mlp import Mlp
from paramserver.tabular.shards import block_size
from paramserver.tabular.source import Source
from paramserver.wire.errors import DataError

ROWS = 200


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(block_size, "BLOCK_ROWS", 10)
    monkeypatch.setattr("paramserver.wire.logs._logged", set())


@pytest.fixture
def table() -> pd.DataFrame:
    """Rows that are sorted by their label, so that most blocks have only one class."""
    rng = np.random.default_rng(0)
    y = np.repeat([0, 1], [125, ROWS - 125])
    return pd.DataFrame({"x": y + rng.normal(size=ROWS), "city": rng.choice(["Graz", "Oslo"], ROWS), "y": y})


def train(data: Any, model: Any = "logistic_regression", label: str = "y", **settings: Any) -> Any:
    return ps.train(model, data, label=label, workers=0, run=False, steps=5, **settings)


def test_blocks_without_usable_rows_are_skipped_and_counted_together(table: pd.DataFrame, caplog: Any) -> None:
    table["w"] = np.linspace(1, 9, ROWS)
    test = table.copy()
    test.loc[:24, "x"] = np.nan
    test.loc[180:, "w"] = 0
    test.loc[[30, 90], "city"] = ["Bari", "Rome"]
    result = train(table, weight="w", missing="drop", test=test)
    assert "left out (25 in all)" in caplog.text
    assert caplog.text.count("2 of the rows have a category") == 1
    kept = test[25:180]
    ones = result.predict_proba(kept)[:, 1]
    assert result.metrics == pytest.approx(
        {
            "test_accuracy": metrics.accuracy_score(kept.y, ones > 0.5, sample_weight=kept.w),
            "test_balanced_accuracy": metrics.balanced_accuracy_score(kept.y, ones > 0.5, sample_weight=kept.w),
            "test_log_loss": metrics.log_loss(kept.y, ones, sample_weight=kept.w),
            "test_d2": metrics.d2_log_loss_score(kept.y, ones, sample_weight=kept.w),
            "test_auc": metrics.roc_auc_score(kept.y, ones, sample_weight=kept.w),
        }
    )
    with pytest.raises(DataError, match="all 25 rows"):
        result.evaluate(test[:25])
    with pytest.raises(DataError, match="weights of all rows are 0"):
        result.evaluate(test[180:])


@pytest.mark.parametrize(
    ("exact_rows", "spread", "warns"), [(ROWS, 1e-5, False), (50, 1e-5, True), (50, 1, False), (50, 0, False)]
)
def test_the_auc_is_accurate_or_a_warning_says_that_it_is_not(
    table: pd.DataFrame, monkeypatch: pytest.MonkeyPatch, caplog: Any, exact_rows: int, spread: float, warns: bool
) -> None:
    monkeypatch.setattr(score_total, "EXACT_AUC_ROWS", exact_rows)
    result = train(table[["x", "y"]])
    table["x"] *= spread
    exact = metrics.roc_auc_score(table.y, result.predict_proba(table)[:, 1])
    assert (abs(result.evaluate(table)["auc"] - exact) > 0.001) == warns
    assert ("auc may be off" in caplog.text) == warns


class WithMetrics(Mlp):
    def metrics(self, _params: Any, batch: Any) -> Any:
        return {"median": np.median(batch.y)}


class WithValueScores(Mlp):
    def score_values(self, _predicted: Any, batch: Any) -> Any:
        return {"median": np.median(batch.y)}


@pytest.mark.parametrize("model", [WithMetrics, WithValueScores])
def test_custom_scores_get_all_rows(table: pd.DataFrame, model: Any) -> None:
    result = train(table, model(), label="x", test=table)
    assert result.metrics == pytest.approx({"test_median": table.x.median()})


def test_an_early_mistake_in_the_test_data_is_refused_and_a_late_one_keeps_the_model(
    table: pd.DataFrame, caplog: Any
) -> None:
    test = table.copy()
    test.loc[[185, 195], "y"] = 7
    with pytest.raises(DataError, match="2 rows have others, such as 7"):
        train(table, test=test[::-1])
    result = train(table, test=test)
    assert not result.metrics
    assert "no test scores" in caplog.text
    assert "2 rows have others, such as 7" in caplog.text
    assert result.predict(table).tolist() == train(table).predict(table).tolist()


@pytest.mark.parametrize(
    ("model", "options", "most_rows"), [("factorization_machine", {"rank": 64}, 3), ("mlp", {"hidden": [1000]}, 4)]
)
def test_a_wide_model_gets_fewer_rows_at_once(
    monkeypatch: pytest.MonkeyPatch, model: str, options: Any, most_rows: int
) -> None:
    monkeypatch.setattr(block_size, "BLOCK_VALUES", 4500)
    # The last rows are much longer than the average.
    x = sparse.csr_array(np.vstack([np.eye(20), np.ones((20, 20))]))
    y = np.arange(40) % 2
    trained = train((x, y), model, label="", options=options).model
    blocks = [*block_size.row_blocks(Source("x", x, y), trained.saved.encoding, trained.model)]
    assert np.concatenate(blocks).tolist() == [*range(40)]
    assert max(len(block) for block in blocks if block[0] >= 20) == most_rows


def test_predict_prints_as_it_reads_but_leaves_no_partial_file(
    table: pd.DataFrame, tmp_path: Path, capsys: Any
) -> None:
    result = train(table)
    result.save(tmp_path / "model")
    table.loc[195, "x"] = np.nan
    table.to_csv(tmp_path / "new.csv", index=False)
    capsys.readouterr()
    for out in (None, tmp_path / "out.csv"):
        with pytest.raises(DataError, match="'x' is empty"):
            predict(str(tmp_path / "model"), str(tmp_path / "new.csv"), out)
    assert capsys.readouterr().out.split() == [*map(str, result.predict(table[:190]))]
    assert not [*tmp_path.glob("*out.csv*")]
