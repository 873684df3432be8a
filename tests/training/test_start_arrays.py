"""`start` takes the first parameters as arrays, wherever the training runs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.launch.local.cluster import LocalCluster
from paramserver.wire.errors import ParamserverError

RNG = np.random.default_rng(0)
X = RNG.random((200, 2))
Y = X @ [2.0, -1.0] + 1 + 0.1 * RNG.normal(size=200)
START = {"w": np.array([0.5, -3], np.float32), "b": 2}
PLAIN: dict[str, Any] = {"learning_rate": 0.1, "batch_size": 0, "standardize": False, "alpha": 0, "dtype": "float64"}


def assert_descended(result: ps.Result, steps: int, start: tuple[float, ...] = (0.5, -3, 2)) -> None:
    design, theta = np.c_[X, np.ones(len(X))], np.array(start, float)
    for _ in range(steps):
        theta -= 0.1 * 2 * design.T @ (design @ theta - Y) / len(X)
    np.testing.assert_allclose([*result.theta["w"], *result.theta["b"]], theta, rtol=1e-12)


@pytest.mark.parametrize(
    ("start", "values"),
    [(START, (0.5, -3, 2)), ({"w": 0, "b": 0}, (0, 0, 0)), ({"w": [[1], [2]], "b": [[3]]}, (1, 2, 3))],
)
def test_gradient_descent_begins_at_the_given_values(start: dict[str, Any], values: tuple[float, ...]) -> None:
    assert_descended(ps.train("linear_regression", (X, Y), start=start, steps=3, workers=0, **PLAIN), 3, values)


def test_the_values_apply_to_the_unscaled_data_and_change_no_default() -> None:
    result = ps.train("linear_regression", (X, Y), start=START, alpha=0, workers=0)
    assert result.history[0].loss == pytest.approx(np.mean((X @ [0.5, -3] + 2 - Y) ** 2))
    np.testing.assert_allclose(result.coefficients, np.linalg.lstsq(np.c_[X, np.ones(200)], Y)[0], rtol=1e-5)


def test_a_network_continues_from_the_parameters_of_a_result() -> None:
    how: dict[str, Any] = {"hidden": [4], "optimizer": "sgd", "batch_size": 0, "workers": 0}
    half, whole = (ps.train("mlp", (X, Y), steps=steps, **how) for steps in (2, 4))
    assert ps.train("mlp", (X, Y), steps=2, start=half.theta, **how).theta_sha256 == whole.theta_sha256


@pytest.mark.long
def test_a_run_with_worker_processes_continues_only_with_the_same_values(tmp_path: Path) -> None:
    how: dict[str, Any] = PLAIN | {"run": tmp_path / "run"}
    assert_descended(ps.train("linear_regression", (X, Y), start=START, steps=3, workers=2, **how), 3)
    assert_descended(ps.train("linear_regression", (X, Y), start=START, steps=5, workers=0, **how), 5)
    with pytest.raises(ps.RequestError, match=r"another job: task\.start has changed"):
        ps.train("linear_regression", (X, Y), start=START | {"b": 0}, steps=7, workers=0, **how)


@pytest.mark.long
def test_a_server_gets_the_values_with_the_job(tmp_path: Path) -> None:
    np.savez(tmp_path / "data.npz", x=X, y=Y)
    with LocalCluster(1, tmp_path, tmp_path) as cluster:
        how: dict[str, Any] = PLAIN | {"base": tmp_path, "server": cluster.address, "steps": 3}
        assert_descended(ps.train("linear_regression", "data.npz", start=START, **how), 3)
        with pytest.raises(ParamserverError, match=r"start has 20,001 values.*numpy\.savez"):
            ps.train("linear_regression", "data.npz", start={"w": np.zeros(20_000), "b": 0}, **how)


def test_a_job_file_can_have_the_values(tmp_path: Path) -> None:
    np.savez(tmp_path / "data.npz", x=X, y=Y)
    text = 'task = { use = "linear_regression", start = { w = [0.5, -3], b = 2 } }\ndata.source = "data.npz"\n'
    (tmp_path / "job.toml").write_text(text, encoding="utf-8")
    assert_descended(ps.train(ps.Job.from_toml(tmp_path / "job.toml"), steps=3, workers=0, **PLAIN), 3)


@pytest.mark.parametrize(
    ("start", "message"),
    [
        ({"w": np.zeros(3), "b": 0}, r"start has the parameters b \(1,\), w \(3,\), but .* need b \(1,\), w \(2,\)"),
        ({"theta": np.zeros(2)}, r"start has the parameters theta \(2,\), but .* need b \(1,\), w \(2,\)"),
        ({"w": 0}, r"start has the parameters w \(2,\), but .* need b \(1,\), w \(2,\)"),
        ({"w": [0, np.nan], "b": 0}, r"'w' is \[0, nan\]; a finite number"),
        ({"w": [[0], [0, 0]], "b": 0}, r"'w' is \[\[0\], \[0, 0\]\]; a finite number"),
        ({}, "there are no values"),
        (np.zeros(3), "start is of type ndarray; .* arrays by name"),
    ],
)
def test_wrong_values_are_refused(start: Any, message: str) -> None:
    with pytest.raises(ParamserverError, match=message):
        ps.train("linear_regression", (X, Y), start=start, workers=0)
