"""The models for click data with their defaults, compared with a constant, scikit-learn and plain pandas."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from scipy.sparse import csr_array, hstack
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.metrics import log_loss
from sklearn.model_selection import KFold
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder
from sklearn.utils.class_weight import compute_sample_weight

import paramserver as ps
from benchmarks.clicks.logs import LABEL, LogSpec, generate
from paramserver.tabular.models.weight_prior import prior_variances
from paramserver.wire.job.length import total_epochs
from tests.support.workloads.clicks import FACTORS, IDS, LINEAR, both_models, clicks, constant, loss, train

CRITEO = Path(__file__).parents[3] / "shared" / "data" / "criteo.csv"


@pytest.mark.parametrize("shards", [1, 8])
@pytest.mark.ci
def test_further_epochs_converge_to_the_penalised_minimum(shards: int) -> None:
    table = clicks(2000, 0, users=300)
    result = train(LINEAR, table, epochs=30, shards=shards)
    x = OneHotEncoder().fit_transform(table[IDS])
    # Scaling a feature by its prior deviation gives it that prior under scikit-learn's penalty.
    deviations = np.sqrt(prior_variances(result.theta["column_memory"]) / len(IDS))
    x = x.multiply(np.repeat(deviations, table[IDS].nunique()))
    expected = LogisticRegression(tol=1e-8, max_iter=1000).fit(x, table[LABEL]).predict_proba(x)
    assert np.abs(result.predict_proba(table) - expected).mean() < 0.01


@pytest.mark.parametrize("effects", [(0.4, 1.1), (1.1, 0.4)])
def test_each_column_gets_the_prior_variance_of_its_ids(effects: tuple[float, float]) -> None:
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"user": rng.integers(2000, size=30_000), "ad": rng.integers(2000, size=30_000)})
    score = sum(rng.normal(0, effect, 2000)[table[name]] for name, effect in zip(table, effects, strict=True))
    table[LABEL] = (rng.logistic(size=30_000) < score).astype(int)
    result = train(LINEAR, table, hash=["user", "ad"], epochs=1)
    ratios = prior_variances(result.theta["column_memory"]) / 2 / np.square(effects)
    assert ratios == pytest.approx([1, 1], abs=0.5)


@both_models
@pytest.mark.ci
def test_harmless_flags_do_not_weaken_an_id(use: str) -> None:
    rng = np.random.default_rng(1)
    table = pd.DataFrame(rng.integers(2, size=(20_000, 15))).add_prefix("flag")
    table["item"] = rng.integers(1000, size=len(table))
    ids = [*table]
    table[LABEL] = (rng.logistic(size=len(table)) < rng.normal(-1, 1.5, 1000)[table["item"]]).astype(int)
    training, test = table[:12_000], table[12_000:]
    peer = make_pipeline(OneHotEncoder(handle_unknown="ignore"), LogisticRegression())
    expected = log_loss(test[LABEL], peer.fit(training[ids], training[LABEL]).predict_proba(test[ids]))
    assert loss(train(use, training, hash=ids), test) < expected + 0.01


@both_models
@pytest.mark.ci
def test_ids_without_an_effect_are_not_memorised_in_many_epochs(use: str) -> None:
    training, test = clicks(4000, 0, effect=0, users=600), clicks(20_000, 1, effect=0, users=600)
    assert loss(train(use, training, epochs=20), test) < constant(training, test) + 0.01


@both_models
@pytest.mark.ci
def test_one_epoch_on_many_columns_does_not_depend_on_the_shards(use: str) -> None:
    spec = LogSpec(seed=5, rows=20_000, id_columns=24, count_columns=6, click_rate=0.2, signal=1.2, has_time=True)
    training, test = generate(spec)
    test = test[:10_000]
    settings = {"hash": spec.hashed, "missing": "mean", "epochs": 1}
    one, many = (loss(train(use, training, shards=shards, **settings), test) for shards in (1, 32))
    assert one < constant(training, test) - 0.02
    assert many == pytest.approx(one, abs=0.01)


def test_rare_clicks_on_many_small_shards_do_not_make_the_steps_oscillate() -> None:
    spec = LogSpec(seed=25, rows=10_000, id_columns=20, count_columns=1, click_rate=0.03, signal=0.4)
    training, test = generate(spec)
    result = train(LINEAR, training, hash=spec.hashed, missing="mean", shards=32, epochs=1)
    assert loss(result, test) < constant(training, test) + 0.002


@pytest.mark.ci
def test_a_factorization_machine_learns_interactions() -> None:
    spec = LogSpec(seed=2, rows=30_000, id_columns=5, count_columns=0, click_rate=0.3, signal=1, has_interactions=True)
    training, test = generate(spec)
    linear, factors = (loss(train(use, training, hash=spec.hashed), test) for use in (LINEAR, FACTORS))
    assert factors < linear - 0.02


@pytest.mark.parametrize("effects", [(1, 1, 1, 1, 1), (2, 0, 0, 0, 0)], ids=str)
def test_large_effects_without_interactions_do_not_make_the_factors_fit_noise(effects: tuple[float, ...]) -> None:
    rng = np.random.default_rng(1)
    table = pd.DataFrame(rng.integers(50, size=(15_000, 5))).add_prefix("id")
    ids = [*table]
    noise = rng.normal(size=len(table))
    table[LABEL] = noise + sum(rng.normal(0, sd, 50)[table[name]] for name, sd in zip(ids, effects, strict=True))
    result = train(FACTORS, table[:10_000], hash=ids)
    assert result.evaluate(table[10_000:])["rmse"] < 1.03 * noise[10_000:].std()


def test_ids_with_large_effects_learn_their_interactions_beside_flags() -> None:
    rng = np.random.default_rng(0)
    table = pd.DataFrame(rng.integers(2, size=(20_000, 6))).add_prefix("flag")
    table = table.assign(user=rng.integers(30, size=20_000), item=rng.integers(200, size=20_000))
    ids = [*table]
    pair = rng.normal(size=30)[table["user"]] * rng.normal(0, 1.5, 200)[table["item"]]
    table[LABEL] = (rng.logistic(size=20_000) < rng.normal(0, 2, 200)[table["item"]] + pair).astype(int)
    linear, factors = (loss(train(use, table[:12_000], hash=ids), table[12_000:]) for use in (LINEAR, FACTORS))
    assert factors < linear - 0.02


def test_parameters_without_column_names_can_start_a_model_with_other_columns() -> None:
    table = clicks(2000, 0)
    before = train(LINEAR, table.drop(columns="site"), hash=["user", "ad"])
    now = train(LINEAR, table[["site", "ad", "user", LABEL]], start=dict(before.theta), epochs=1)
    assert loss(now, clicks(5000, 1)) < loss(before, clicks(5000, 1))


@pytest.mark.long
@both_models
def test_real_criteo_rows_are_predicted_better_than_by_a_constant(use: str) -> None:
    if not CRITEO.exists():
        pytest.skip("needs a sample of Criteo's data, which is not part of the repository")
    table = pd.read_csv(CRITEO).rename(columns={"Label": LABEL})
    settings = {"hash": [name for name in table if name.startswith("C")], "ignore": ["Id"], "missing": "mean"}
    for rows, held_out in KFold(5, shuffle=True, random_state=0).split(table):
        training, test = table.iloc[rows], table.iloc[held_out]
        assert loss(train(use, training, **settings), test) < constant(training, test)


def test_numbers_beside_ids_are_filled_and_scaled_as_by_pandas(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    table = clicks(1000, 0)
    table["visits"] = np.where(rng.random(1000) < 0.6, np.nan, rng.poisson(2 + 2 * table[LABEL]) ** 3)
    filled = table["visits"].fillna(table["visits"].mean())
    scaled = (filled - filled.mean()) / filled.std(ddof=0)
    assert scaled.max() > 3
    by_hand = table.assign(visits=scaled.clip(-3, 3))
    expected = train(LINEAR, by_hand, standardize=False).predict_proba(by_hand)
    train(LINEAR, table, missing="mean").save(tmp_path)
    np.testing.assert_allclose(ps.load(tmp_path).predict_proba(table), expected, atol=1e-5)


@both_models
@pytest.mark.ci
def test_dates_constant_columns_and_long_tails_do_no_harm(use: str) -> None:
    training, test = clicks(5000, 0), clicks(5000, 1)
    expected = loss(train(use, training), test)
    rng = np.random.default_rng(0)
    for table, day in ((training, 1), (test, 28)):
        table["time"] = pd.Timestamp(2026, 2, day) + pd.to_timedelta(rng.random(5000), "D")
        table["hour"] = 26020000 + 100 * day
        table["count"] = np.floor(rng.pareto(0.5, 5000))
    result = train(use, training, test=test)
    assert loss(result, test) < expected + 0.01
    assert not result.data.notes


def test_large_values_of_a_sparse_matrix_do_no_harm() -> None:
    table = clicks(10_000, 0)
    ids, labels = OneHotEncoder().fit_transform(table[IDS]), table[LABEL].to_numpy()
    counts = csr_array(np.random.default_rng(0).integers(0, 10**6, (10_000, 1)))

    def held_out_loss(x: Any) -> float:
        return ps.train(LINEAR, (x[:5000], labels[:5000]), test=(x[5000:], labels[5000:]), workers=0).metrics[
            "test_log_loss"
        ]

    assert held_out_loss(hstack([ids, counts], format="csr")) < held_out_loss(ids) + 0.02


@pytest.mark.parametrize("scale", [1, 10_000])
def test_values_of_any_scale_are_predicted_as_well_as_by_ridge(scale: int) -> None:
    table = clicks(8000, 0, users=300)
    effects, noise = np.random.default_rng(1).normal(size=(2, 8000))
    table[LABEL] = scale * (3 + 0.5 * effects[table["user"]] + 0.5 * effects[300 + table["ad"]] + noise)
    x = OneHotEncoder().fit_transform(table[IDS])
    ridge = Ridge(alpha=4).fit(x[:4000], table[LABEL][:4000]).score(x[4000:], table[LABEL][4000:])
    assert train(FACTORS, table[:4000]).evaluate(table[4000:])["r2"] > ridge - 0.01


@pytest.mark.parametrize("settings", [{}, {"optimizer": "adagrad", "epochs": 1}])
def test_an_unknown_id_adds_nothing_to_predictions_or_to_validation(settings: dict[str, Any]) -> None:
    training = clicks(2000, 0, users=100)
    new = clicks(300, 1).assign(user=[f"new {number}" for number in range(300)])
    result = train(FACTORS, training, validation=new, scale=0.5, **settings)

    def rows_of(table: str, column: str) -> np.ndarray:
        keys = [result.data.keys[f"{column}={value}"] for value in new[column]]
        return result.theta[f"{table}.rows"][np.searchsorted(result.theta[f"{table}.keys"], keys)]

    pair = (rows_of("v", "ad")[:, :8] * rows_of("v", "site")[:, :8]).sum(axis=1)
    expected = 1 / (1 + np.exp(-result.theta["b"] - rows_of("w", "ad")[:, 0] - rows_of("w", "site")[:, 0] - pair))
    np.testing.assert_allclose(result.predict_proba(new)[:, 1], expected, atol=1e-6)
    assert result.best.loss == pytest.approx(log_loss(new[LABEL], expected), abs=1e-6)


@pytest.mark.parametrize("use", [LINEAR, FACTORS, "mlp", "logistic_regression"])
def test_a_small_day_does_not_undo_a_model(use: str) -> None:
    past, today, test = (clicks(rows, seed, users=20) for seed, rows in enumerate([5000, 100, 5000]))
    settings = {} if use in (LINEAR, FACTORS) else {"hash": [], "categories": IDS}
    model = train(use, past, epochs=10, **settings)
    assert loss(train(use, today, start=model, **settings), test) < loss(model, test) + 0.005


def test_a_model_from_ftrl_continues_with_its_optimizer() -> None:
    test = clicks(5000, 2)
    model = train(LINEAR, clicks(20_000, 0), optimizer="ftrl", l1=0.5)
    updated = train(LINEAR, clicks(300, 1), start=model)
    assert updated.job.optimizer == model.job.optimizer
    assert loss(updated, test) < loss(model, test) + 0.01


def test_rows_of_weight_zero_count_as_little_as_absent_rows() -> None:
    table, test = clicks(8000, 0), clicks(5000, 1)
    weighted = train(LINEAR, table.assign(weight=(table.index % 20 == 0) * 1.0), weight="weight")
    assert loss(weighted, test) == pytest.approx(loss(train(LINEAR, table[::20]), test), abs=0.015)


@both_models
@pytest.mark.ci
def test_balanced_classes_do_not_memorise_the_ids_of_rare_clicks(use: str) -> None:
    spec = LogSpec(seed=1, rows=20_000, id_columns=4, count_columns=0, click_rate=0.01, signal=1)
    training, test = generate(spec)
    result = train(use, training, hash=spec.hashed, class_weight="balanced")
    weights = compute_sample_weight("balanced", test[LABEL])
    assert log_loss(test[LABEL], result.predict_proba(test), sample_weight=weights) < np.log(2) + 0.01


def test_early_stopping_gets_several_epochs_on_large_data_too() -> None:
    job = train(LINEAR, clicks(100, 0), validation=0.2, early_stopping=2).job
    assert total_epochs(job, [10**6]) == 10


def test_ids_that_floats_have_rounded_are_refused() -> None:
    table = clicks(100, 0)
    with pytest.raises(ps.DataError, match=r"column 'user' holds floats above 2\*\*53.*dtype=\{'user': str\}"):
        train(LINEAR, table.assign(user=table["user"] + 2.0**60))


def test_nan_is_the_same_id_as_an_empty_cell() -> None:
    result = train(LINEAR, clicks(500, 0, users=3).replace({"user": {0: np.nan}}))
    rows = pa.table({"user": [np.nan, None, 77.0], "ad": [1] * 3, "site": [1] * 3})
    nan, empty, unknown = result.predict_proba(rows)[:, 1]
    assert nan == empty != unknown


def test_daily_updates_are_as_good_as_training_at_once() -> None:
    days, test = [clicks(3000, seed) for seed in range(5)], clicks(20_000, 5)
    model = train(LINEAR, days[0])
    for day in days[1:]:
        model = train(LINEAR, day, start=model)
    assert loss(model, test) < loss(train(LINEAR, pd.concat(days, ignore_index=True)), test) + 0.004


def test_an_id_that_suddenly_becomes_frequent_does_not_overshoot() -> None:
    model = train(LINEAR, clicks(50_000, 0), epochs=1)
    today = clicks(2000, 1).assign(user="new", ad="new")
    today[LABEL] = (np.arange(2000) % 10 < 7).astype(int)
    updated = train(LINEAR, today, start=model, shards=32, batch_size=2000)
    assert model.predict_proba(today)[:, 1].mean() < 0.45 < updated.predict_proba(today)[:, 1].mean() < 0.75


def test_ftrl_makes_one_pass_in_batches_that_grow_with_the_data() -> None:
    training, test = clicks(40_000, 0), clicks(5000, 1)
    result = train(LINEAR, training, optimizer="ftrl")
    assert result.history[-1].epoch == 1
    assert result.job.data.batch_size > train(LINEAR, test, optimizer="ftrl").job.data.batch_size
    assert loss(result, test) < constant(training, test) - 0.04
