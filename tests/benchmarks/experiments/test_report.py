from __future__ import annotations

import importlib
import math

import pytest

pytest.importorskip("matplotlib")

report = importlib.import_module("benchmarks.experiments.report")


def test_a_spread_shows_the_median_the_extremes_and_runs_that_missed_the_target() -> None:
    assert report.Spread.of([3.0, 1.0, 2.0]).text(1) == "2.0 (1.0 to 3.0)"
    assert report.Spread.of([1300.0]).text(0) == "1,300 (1,300 to 1,300)"
    assert report.Spread.of([3.0, math.inf, 2.0]).text(0) == "2 at best, 2 of 3 runs"
    assert report.Spread.of([math.inf, math.inf]).text() == "never"


def test_a_spread_uses_only_the_selected_rows() -> None:
    rows = [{"way": way, "loss": loss} for way, loss in (("a", 1.0), ("a", 2.0), ("b", 10.0), ("b", 11.0))]
    assert report.spread(rows, "loss", way="b").high == 11
    assert report.spread(rows, "loss", way="c") is None
    assert report.distinct(rows, "way") == ["a", "b"]
