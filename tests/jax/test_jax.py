"""JAX functions learn the same as in a plain JAX loop."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

jax = pytest.importorskip("jax", reason="needs JAX: make test-all")

import paramserver as ps  # noqa: E402
from paramserver.jax import train  # noqa: E402

RNG = np.random.default_rng(0)
X = RNG.normal(size=(200, 5)).astype(np.float32)
Y = (X[:, 0] > X[:, 1]).astype(np.int64)
PARAMS = {
    "layers": [{"w": RNG.normal(size=(5, 8)).astype(np.float32)}, {"w": np.zeros((8, 2), np.float32)}],
    "b": np.zeros(2),
}


def scores(params: Any, x: Any) -> Any:
    return jax.numpy.tanh(x @ params["layers"][0]["w"]) @ params["layers"][1]["w"] + params["b"]


def loss(params: Any, x: Any, y: Any) -> Any:
    return -jax.nn.log_softmax(scores(params, x))[jax.numpy.arange(len(y)), y].mean()


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.ci
def test_fifty_steps_match_a_plain_loop(workers: int) -> None:
    how: dict[str, Any] = {
        "batch_size": 0,
        "shards": workers or 1,
        "steps": 50,
        "optimizer": "sgd",
        "learning_rate": 0.5,
    }
    found, result = train(
        loss, PARAMS, (X, Y), workers=workers, run=False, predict=lambda p, x: scores(p, x).argmax(1), **how
    )
    params, gradient = jax.tree.map(jax.numpy.asarray, PARAMS), jax.jit(jax.grad(loss))
    for _ in range(50):
        params = jax.tree.map(lambda value, change: value - 0.5 * change, params, gradient(params, X, Y))
    for mine, theirs in zip(jax.tree.leaves(found), jax.tree.leaves(params), strict=True):
        np.testing.assert_allclose(mine, theirs, rtol=1e-3, atol=1e-5)
    assert set(result.theta) == {"b", "layers.0.w", "layers.1.w"}
    assert (result.predict(X) == np.asarray(scores(params, X).argmax(1))).mean() > 0.99


@pytest.mark.ci
def test_the_random_key_depends_on_the_step_and_not_on_the_worker() -> None:
    def noisy(params: Any, x: Any, y: Any, key: Any) -> Any:
        return loss(params, x * jax.random.bernoulli(key, 0.7, x.shape), y)

    hashes = {train(noisy, PARAMS, (X, Y), workers=workers, steps=9, run=False)[1].theta_sha256 for workers in (0, 2)}
    assert len(hashes) == 1


@pytest.mark.parametrize("labels", [[1, 2, 3], [-5, 20, 2**24 + 1]])
def test_integer_labels_reach_the_loss_unchanged(labels: list[int]) -> None:
    # The labels enter the mean, so the parameter shows which labels were seen.
    def count(params: Any, x: Any, y: Any) -> Any:  # noqa: ARG001
        return params["w"] * (y == jax.numpy.array(labels * 4)).mean()

    how: dict[str, Any] = {"steps": 1, "optimizer": "sgd", "learning_rate": 1.0, "batch_size": 0, "shards": 1}
    found, _ = train(count, {"w": np.zeros(())}, (X[:12], np.array(labels * 4)), workers=0, **how)
    assert found["w"] == -1


def test_integers_that_jax_would_truncate_are_refused() -> None:
    with pytest.raises(ps.RequestError, match=r"300000000\d does not fit int32.* JAX_ENABLE_X64=1"):
        train(loss, PARAMS, (X, Y + 3_000_000_000), workers=0)


def test_text_labels_are_predicted() -> None:
    names = np.array(["yes", "no"])[Y]
    _, result = train(
        loss,
        PARAMS,
        (X, names),
        workers=0,
        steps=100,
        learning_rate=0.05,
        predict=lambda params, x: scores(params, x).argmax(1),
    )
    assert (result.predict(X) == names).mean() > 0.9


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.ci
def test_several_inputs_and_targets_reach_the_loss_unchanged(workers: int) -> None:
    def joint(params: Any, x: Any, y: Any) -> Any:
        return loss(params, x["left"] + x["right"], y[0]) + ((y[1] - params["b"]) ** 2).mean()

    half, values = X / 2, RNG.normal(size=(200, 2))
    data = {"left": half, "right": half}, (Y, values)
    found, result = train(joint, PARAMS, data, validation=0.2, workers=workers, steps=30, learning_rate=0.05, run=False)
    assert result.validations[-1].loss < result.history[0].loss
    assert found["b"].shape == (2,)


def test_integer_parameters_cannot_be_trained() -> None:
    with pytest.raises(ps.RequestError, match=r"'count' is int64, and cannot be trained"):
        train(loss, {"count": np.arange(3)}, (X, Y), workers=0)


#: Weights of the rows, most of which are 0.
WEIGHTS = (RNG.exponential(size=200) * (RNG.random(200) < 0.3)).astype(np.float32)
ONE_STEP: dict[str, Any] = {"optimizer": "sgd", "learning_rate": 1.0, "batch_size": 0, "steps": 1, "workers": 0}


def weighted(w: Any, x: Any, weights: Any) -> Any:
    return (weights * (x @ w - 1) ** 2).sum() / weights.sum()


@pytest.mark.filterwarnings("default:a shard's part of a batch has no target")
@pytest.mark.parametrize("shards", [3, 50])
def test_a_loss_that_states_its_denominator_gives_the_gradient_of_the_whole_batch(shards: int) -> None:
    def stated(w: Any, x: Any, weights: Any) -> Any:
        return {"loss": weighted(w, x, weights), "denominator": weights.sum()}

    start, test = np.ones(5, np.float32), (np.r_[X, 2 * X], np.r_[WEIGHTS, WEIGHTS**2])
    trained, result = train(stated, start, (X, WEIGHTS), test=test, shards=shards, **ONE_STEP)
    np.testing.assert_allclose(trained, start - jax.grad(weighted)(start, X, WEIGHTS), atol=1e-5)
    assert result.metrics["test_loss"] == pytest.approx(float(weighted(trained, *test)), rel=1e-5)
    assert not any("may differ" in note for note in result.data.notes)


def test_only_a_loss_that_is_not_a_mean_over_rows_is_asked_for_its_denominator_even_with_dropout() -> None:
    def dropped(w: Any, x: Any, weights: Any, key: Any) -> Any:
        return weighted(w, x * jax.random.bernoulli(key, 0.5, x.shape), weights)

    start = np.ones(5, np.float32)
    assert train(dropped, start, (X, 0 * WEIGHTS + 1), shards=4, **ONE_STEP)[1].data.notes == ()
    with pytest.raises(ps.ParamserverError, match='"denominator": count'):
        train(dropped, start, (X, WEIGHTS), shards=4, **ONE_STEP)


def test_a_pair_is_not_mistaken_for_a_loss_and_its_denominator() -> None:
    with pytest.raises(ps.ParamserverError, match='a dict with "loss" and "denominator"'):
        train(lambda *arguments: (loss(*arguments), 0.5), PARAMS, (X, Y), **ONE_STEP)


def squared_error(w: Any, x: Any, y: Any) -> Any:
    return ((x @ w - y) ** 2).mean()


def test_a_result_names_the_framework() -> None:
    _, result = train(squared_error, np.zeros(5, np.float32), (X, X[:, 0]), steps=2, workers=0)
    assert [f"jax {jax.__version__} on cpu" in each for each in result.platforms] == [True]


def test_a_function_learns_with_privacy_but_only_once() -> None:
    how: dict[str, Any] = {"privacy": {"noise": 1.0}, "batch_size": 100, "steps": 40, "lr": 0.05, "workers": 0}
    x = np.random.default_rng(0).normal(size=(400, 4)).astype(np.float32)
    params, _ = train(squared_error, np.zeros(4, np.float32), (x, x[:, 0]), **how)
    np.testing.assert_allclose(params, [1, 0, 0, 0], atol=0.3)
    with pytest.raises(ps.RequestError, match="already trained with privacy"):
        train(squared_error, params, (x, x[:, 0]), **how)


NAMED = """
import numpy as np
from paramserver.jax import Model

def model():
    return Model(lambda params, x, y: ((x @ params["w"] - y) ** 2).mean(), {"w": np.zeros(2, np.float32)})

def data():
    x = np.random.default_rng(0).normal(size=(100, 2)).astype(np.float32)
    return x, x @ np.float32([1, 2])
"""


def test_a_job_names_a_function_and_its_data(tmp_path: Path) -> None:
    (tmp_path / "fit.py").write_text(NAMED)
    result = ps.train("fit.py:model", "fit.py:data", base=tmp_path, optimizer="sgd", steps=100, workers=0)
    np.testing.assert_allclose(*result.theta.values(), [1, 2], atol=1e-3)
