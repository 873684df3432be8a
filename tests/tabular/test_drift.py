"""A model for click data that is updated every day follows the data."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import paramserver as ps
from benchmarks.clicks.logs import LABEL
from paramserver.tabular.models.weight_prior import PRECISION
from tests.support.workloads.clicks import LINEAR, both_models, clicks, loss, train


def train_daily(use: str, days: list[pd.DataFrame], **options: Any) -> ps.Result:
    """Give the options only on the first day. Later days inherit them."""
    model = train(use, days[0], hash=["ad"], epochs=1, shards=1, **options)
    for day in days[1:]:
        model = train(use, day, hash=["ad"], shards=1, start=model)
    return model


def day_with_rates(rates: list[float], rows: int, seed: int) -> pd.DataFrame:
    rng = np.random.default_rng(seed)
    ads = rng.integers(len(rates), size=rows)
    return pd.DataFrame({"ad": ads, LABEL: (rng.random(rows) < np.take(rates, ads)).astype(int)})


@both_models
@pytest.mark.parametrize(("before", "after"), [([0.3] * 20, [0.15] * 20), ([0.2, 0.4], [0.4, 0.2])], ids=["all", "two"])
def test_predictions_follow_a_change_unless_drift_is_zero(use: str, before: list[float], after: list[float]) -> None:
    days = [day_with_rates(before, 60_000, 0), *(day_with_rates(after, 20_000, seed) for seed in (1, 2, 3))]
    ads = pd.DataFrame({"ad": range(len(after))})
    assert train_daily(use, days).predict_proba(ads)[:, 1] == pytest.approx(after, abs=0.025)
    assert np.abs(train_daily(use, days, drift=0).predict_proba(ads)[:, 1] - after).min() > 0.025


@pytest.mark.parametrize("form", ["result", "run", "saved", "arrays"])
@pytest.mark.parametrize("servers", [1, pytest.param(2, marks=pytest.mark.long)])
def test_every_form_of_start_adds_drift_to_the_variances_once(tmp_path: Path, form: str, servers: int) -> None:
    before = train(LINEAR, clicks(3000, 0), epochs=1, run=tmp_path / "run")
    before.save(tmp_path / "saved")
    start = {"result": before, "arrays": dict(before.theta)}.get(form, tmp_path / form)
    processes = {"workers": 2, "servers": 2} if servers > 1 else {}
    now = train(LINEAR, clicks(50, 1).assign(site="new"), start=start, drift=0.02, **processes)
    sites = ps.hash_keys("site", range(8))
    old, new = (each.theta["w.rows"][np.searchsorted(each.theta["w.keys"], sites)] for each in (before, now))
    np.testing.assert_allclose(1 / new[:, PRECISION], 1 / old[:, PRECISION] + 0.02, rtol=1e-5)
    np.testing.assert_array_equal(np.delete(new, PRECISION, axis=1), np.delete(old, PRECISION, axis=1))


@pytest.mark.long
@both_models
def test_many_small_days_do_not_make_a_model_forget(use: str) -> None:
    test = clicks(20_000, 1)
    model = first = train(use, clicks(40_000, 0))
    for seed in range(2, 32):
        model = train(use, clicks(100, seed), start=model)
    assert loss(model, test) < loss(first, test) + 0.003


@both_models
def test_an_invalid_or_useless_drift_is_refused(use: str) -> None:
    table = clicks(100, 0)
    with pytest.raises(ps.ModelError, match=r"option 'drift' is -0\.1; a finite number of 0 or more"):
        train(use, table, drift=-0.1)
    with pytest.raises(ps.JobError, match=r"drift = 0\.01 has no effect here"):
        train(use, table, drift=0.01, optimizer="ftrl")


def test_an_inherited_drift_does_not_prevent_another_optimizer() -> None:
    before = train(LINEAR, clicks(100, 0), drift=0.01)
    assert train(LINEAR, clicks(100, 1), start=before, optimizer="ftrl").status == "done"
