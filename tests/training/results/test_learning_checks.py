"""A run warns if it has learnt nothing or has ended too early, and only then."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from sklearn.datasets import load_breast_cancer, load_diabetes, load_digits, load_iris
from sklearn.linear_model import LinearRegression

import paramserver as ps
from paramserver.cli import main

RNG = np.random.default_rng(0)
X = RNG.normal(size=(500, 3))
Y = X[:, 0] + RNG.normal(size=500)
RARE = (RNG.random(500) < 0.02).astype(int)
#: The label depends on the small difference between two columns, which small steps learn slowly.
A, B, NOISE = RNG.normal(size=(3, 3000))
RELATED = np.c_[A, A + 0.05 * B], A + B + 0.3 * NOISE
CURVED = X, np.sin(2 * X[:, 0]) + X[:, 1] * X[:, 2]
#: Nothing but noise, which a network memorises.
WIDE = RNG.normal(size=(60, 10)), RNG.normal(size=60)


def notes(model: str, data: Any, **how: Any) -> str:
    result = ps.train(model, data, run=False, **{"workers": 0, **how})
    assert result.data is not None
    return "\n".join(result.data.notes)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("model", "labels", "how", "message"),
    [
        (
            "linear_regression",
            Y,
            {"optimizer": "lbfgs", "steps": 5},
            "minimum after 5 steps: set steps=50",
        ),
        ("linear_regression", Y, {"optimizer": "sgd", "learning_rate": 1.1, "epochs": 30}, "the loss has risen from"),
        ("logistic_regression", np.ones(500, int), {}, "all labels are the same"),
        ("logistic_regression", RARE, {"workers": 2}, "predicts the same for all of 500 rows"),
    ],
)
def test_the_reason_is_named(model: str, labels: Any, how: dict[str, Any], message: str) -> None:
    found = notes(model, (X, labels), **how)
    assert message in found
    assert "\n" not in found, "one line is enough"


@pytest.mark.long
@pytest.mark.parametrize("load", [load_digits, load_breast_cancer, load_iris, load_diabetes])
def test_usual_data_and_no_settings_give_no_warning(load: Any) -> None:
    data = load(return_X_y=True)
    values = load is load_diabetes
    assert not notes("linear_regression" if values else "logistic_regression", data)
    assert not notes("mlp", data, output="value" if values else "classes")


@pytest.mark.long
@pytest.mark.parametrize(
    ("model", "data", "how"),
    [
        ("linear_regression", RELATED, {"batch_size": 64}),
        ("linear_regression", RELATED, {"learning_rate": 0.001, "steps": 100}),
        ("mlp", CURVED, {"epochs": 2}),
        ("mlp", CURVED, {"steps": 20}),
        ("mlp", CURVED, {"epochs": 10, "validation": CURVED}),
    ],
)
def test_a_run_that_ends_too_early_names_a_setting_that_helps(model: str, data: Any, how: dict[str, Any]) -> None:
    [(key, value)] = re.findall(r"the loss is still falling .*: set (\w+)=(\d+)", notes(model, data, **how))
    short, long = (ps.train(model, data, test=data, workers=0, **each) for each in (how, how | {key: int(value)}))
    assert long.metrics["test_r2"] > short.metrics["test_r2"] + 0.15


def test_lbfgs_is_advised_only_where_it_can_be_used() -> None:
    assert 'or use the optimizer "lbfgs"' in notes("linear_regression", RELATED, batch_size=64)
    best = LinearRegression().fit(*RELATED).score(*RELATED)
    assert ps.train("linear_regression", RELATED, workers=0).evaluate(RELATED)["r2"] == pytest.approx(best)
    assert notes("linear_regression", RELATED, batch_size=64, push="bf16").endswith("set epochs=100")


@pytest.mark.parametrize(
    ("model", "data", "how"),
    [
        pytest.param("linear_regression", (X, X[:, 0]), {"learning_rate": 0.01, "steps": 100}, id="a low loss"),
        pytest.param("mlp", WIDE, {}, id="memorised noise"),
        pytest.param("mlp", CURVED, {"epochs": 10, "validation": (X, -CURVED[1])}, id="a worse validation score"),
        pytest.param("mlp", CURVED, {"target_loss": 0.9}, id="the target"),
        pytest.param("mlp", CURVED, {"progress": lambda update: update.step > 0, "learning_rate": 1e-4}, id="stopped"),
    ],
)
def test_a_loss_may_fall_without_a_warning(model: str, data: Any, how: dict[str, Any]) -> None:
    assert not notes(model, data, **how)


@pytest.mark.parametrize("seed", range(4))
def test_the_noise_of_small_batches_is_not_taken_for_a_fall(seed: int) -> None:
    assert not notes("linear_regression", (X, Y), batch_size=16, epochs=2, seed=seed)


def test_an_estimator_warns_after_fit_but_not_after_partial_fit(caplog: pytest.LogCaptureFixture) -> None:
    ps.Regressor(hidden=[32], batch_size=32, workers=0).partial_fit(*CURVED)
    assert not caplog.messages
    ps.Regressor(hidden=[32], batch_size=32, workers=0, epochs=1, random_state=1).fit(*CURVED)
    assert "the loss is still falling" in caplog.text


def test_the_command_line_warns_of_a_falling_loss(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    np.savez(tmp_path / "data.npz", x=CURVED[0], y=CURVED[1])
    job = tmp_path / "job.toml"
    job.write_text('task.use = "mlp"\ndata.source = "data.npz"\ntrain.epochs = 3\n', encoding="utf-8")
    with pytest.raises(SystemExit, match="0"):
        main(["train", str(job), "--workers", "0", "--run", str(tmp_path / "run")])
    assert re.search("the loss is still falling .* set epochs=30", caplog.text)
