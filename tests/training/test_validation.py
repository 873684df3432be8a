"""Validation during training: scores, the best parameters, and how they are shown."""

from __future__ import annotations

import json
import math
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.cli.output import print_result
from paramserver.launch.local.cluster import LocalCluster
from paramserver.models.loading.access import Access
from paramserver.snapshots.table_files import whole_theta
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.tensors.layout import theta_sha256
from paramserver.worker.blas_threads import single_threaded_blas
from tests.support.command_line import run_cli
from tests.support.server.in_process import Training, at_once

#: The model gets better on the validation data until epoch 3, and then worse.
MODEL = """
import numpy as np

class Walk:
    def init(self, rng, batch):
        return {"w": np.zeros(1)}

    def loss_and_grad(self, params, batch):
        return abs(float(params["w"][0]) - float(batch.y.mean())), {"w": -np.ones(1, params["w"].dtype)}
"""


@pytest.fixture
def walk(tmp_path: Path) -> dict[str, Any]:
    """Return a job with two steps per epoch, in which w equals the number of steps."""
    (tmp_path / "walk.py").write_text(MODEL)
    np.savez(tmp_path / "train.npz", x=np.zeros((8, 1)), y=np.full(8, 100.0))
    np.savez(tmp_path / "validation.npz", x=np.zeros((3, 1)), y=np.full(3, 6.25))
    return {
        "task": {"use": "walk.py:Walk"},
        "data": {"source": "train.npz", "validation": "validation.npz", "shards": 2, "batch_size": 4},
        "train": {"epochs": 9},
        "optimizer": {"learning_rate": 1.0},
        "stop": {"early_stopping": 2},
    }


def train(tmp_path: Path, tables: dict[str, Any], name: str = "run", **how: Any) -> ps.Result:
    return ps.train(ps.Job.from_dict(tables), base=tmp_path, run=tmp_path / name, **{"workers": 0, **how})


def test_the_result_has_the_best_parameters_and_says_from_which_epoch(tmp_path: Path, walk: dict[str, Any]) -> None:
    result = train(tmp_path, walk)
    assert [(v.epoch, v.step, v.loss) for v in result.validations] == [
        (1.0, 2, 4.25),
        (2.0, 4, 2.25),
        (3.0, 6, 0.25),
        (4.0, 8, 1.75),
        (5.0, 10, 3.75),
    ]
    assert result.steps == 10
    assert result.best == result.validations[2]
    assert result.theta["w"] == [6.0]
    assert np.load(result.run / "theta.npz")["w"] == [6.0]
    written = json.loads((result.run / "result.json").read_text())
    assert (written["best"]["epoch"], written["best"]["validation"]) == (3.0, {"loss": 0.25})
    assert written["theta_sha256"] == result.theta_sha256
    lines = [json.loads(line) for line in (result.run / "history.jsonl").read_text().splitlines()]
    assert [(line["step"], line["epoch"], "validation" in line) for line in lines[:4]] == [
        (1, 0.5, False),
        (2, 1.0, False),
        (2, 1.0, True),
        (3, 1.5, False),
    ]


def test_the_last_parameters_can_be_the_best(tmp_path: Path, walk: dict[str, Any]) -> None:
    result = train(tmp_path, walk | {"train": {"steps": 5}})
    assert result.best is not None
    assert (result.best.epoch, result.theta["w"]) == (2.5, [5.0])


def test_validation_scores_match_the_parameters_on_the_validation_data(tmp_path: Path) -> None:
    tables: dict[str, Any] = {
        "task": {"use": "softmax_regression"},
        "data": {"source": "builtin:digits/train", "validation": "builtin:digits/test", "standardize": True},
        "train": {"epochs": 3},
    }
    tables["data"]["test"] = tables["data"]["validation"]
    with single_threaded_blas():
        result = train(tmp_path, tables)
    assert result.best is not None
    assert result.metrics == {f"test_{name}": value for name, value in result.best.metrics.items()}


@pytest.mark.exhaustive
@pytest.mark.parametrize(("score", "best"), [("accuracy", max), ("log_loss", min)])
def test_train_keeps_the_parameters_with_the_best_watched_score(score: str, best: Any) -> None:
    validation = "builtin:digits/test"
    result = ps.train("mlp", "builtin:digits/train", validation=validation, epochs=9, watch=score, workers=0, run=False)
    found = [each.metrics[score] for each in result.validations]
    assert result.best == result.validations[found.index(best(found))]


def test_a_score_without_a_known_direction_is_refused() -> None:
    with pytest.raises(
        ps.JobError, match=r"'f1' is no built-in score. Allowed: loss, accuracy, .*'max f1' or 'min f1'"
    ):
        ps.train("mlp", "builtin:digits/train", validation="builtin:digits/test", watch="f1", workers=0)
    with pytest.raises(ps.JobError, match=r"needs data\.validation"):
        ps.train("mlp", "builtin:digits/train", watch="auc", workers=0)


def test_a_loss_that_is_not_finite_is_never_the_best(tmp_path: Path, walk: dict[str, Any]) -> None:
    (tmp_path / "walk.py").write_text(MODEL.replace("return abs(", "return np.inf if batch.n == 3 else abs("))
    result = train(tmp_path, walk)
    assert [math.isnan(each.loss) for each in result.validations] == [True, True]
    assert result.theta["w"] == [4.0]
    lines = [json.loads(line) for line in (result.run / "history.jsonl").read_text().splitlines()]
    assert lines[2]["validation"] == {"loss": None}


@pytest.mark.long
def test_errors_in_the_validation_data_are_found_before_training(tmp_path: Path, walk: dict[str, Any]) -> None:
    np.savez(tmp_path / "validation.npz", x=np.zeros((3, 2)), y=np.zeros(3))
    with pytest.raises(ps.DataError, match=r"validation\.npz: 2 features, but training has 1"):
        train(tmp_path, walk)
    (tmp_path / "validation.npz").unlink()
    with pytest.raises(ps.DataError, match=r"validation\.npz"):
        train(tmp_path, walk, workers=1)


def test_a_model_that_fails_on_the_validation_data_says_so(tmp_path: Path, walk: dict[str, Any]) -> None:
    (tmp_path / "walk.py").write_text(MODEL + "\n    def metrics(self, params, batch):\n        return 1 / 0\n")
    with pytest.raises(ps.ModelError, match="ZeroDivisionError"):
        train(tmp_path, walk)


@pytest.mark.parametrize(("section", "key", "value"), [("stop", "early_stopping", 3), ("data", "validate_every", 0.5)])
def test_keys_that_need_validation_data_say_so(section: str, key: str, value: float) -> None:
    tables: dict[str, Any] = {"task": {"use": "mlp"}, "data": {"source": "x.csv"}}
    tables[section] = tables.get(section, {}) | {key: value}
    with pytest.raises(ps.JobError, match=rf"{section}\.{key} = {value:g} needs data\.validation"):
        ps.Job.from_dict(tables)


@pytest.mark.long
def test_tables_are_validated_and_kept_too(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    for name, rows in (("train", 200), ("validation", 50)):
        users, items = rng.integers(0, 20, (2, rows))
        lines = [f"u{u},i{i},{(u * i) % 5}" for u, i in zip(users, items, strict=True)]
        (tmp_path / f"{name}.csv").write_text("\n".join(["user,item,stars", *lines]))
    tables = {
        "task": {"use": "matrix_factorization", "options": {"rank": 4}},
        "data": {"source": "train.csv", "hash": ["user", "item"], "batch_size": 40, "batch_of": "shard"},
        "train": {"epochs": 20},
        "optimizer": {"name": "adam", "learning_rate": 0.1},
    }
    tables["data"]["validation"] = "validation.csv"

    def best(workers: int, **changes: Any) -> tuple[pb.Validation, str, int]:
        run = Training(tables | changes, Access.unrestricted(tmp_path)).finish(*[at_once] * workers).controller
        validation = run.history.find_validation(run.engine.validation.state.best_version)
        assert validation is not None
        assert run.store is not None
        assert run.store.best is not None
        theta = whole_theta(run.store.layout, [run.store.best])
        validation.seconds = 0
        return validation, theta_sha256(theta), run.engine.version

    found = best(1)
    assert found[0].version < found[2]
    assert best(2) == found
    # The same parameters, if training ends with them.
    version = found[0].version
    assert best(1, train={"steps": version}) == (*found[:2], version)


@pytest.mark.long
@pytest.mark.parametrize("workers", [1, 2])
def test_async_validates_too(tmp_path: Path, walk: dict[str, Any], workers: int) -> None:
    result = train(tmp_path, walk | {"train": {"epochs": 4, "mode": "async"}, "stop": {}}, workers=workers)
    # The final θ may differ from θ after epoch 4, and is then scored again.
    epochs = list(dict.fromkeys(each.epoch for each in result.validations))
    if workers == 1:
        assert epochs == [1.0, 2.0, 3.0, 4.0]
    else:
        # The worker of shard 0 validates at its next pull. The other worker does not wait, so that can be steps later.
        assert epochs[-1] == 4.0
        assert all(int(earlier) < int(later) for earlier, later in pairwise([0, *epochs]))
    assert result.best is not None
    lowest = min(result.validations, key=lambda each: each.loss)
    # The other worker may change θ during a validation, so the result is scored again.
    assert (result.best.epoch, result.best.loss) == (lowest.epoch, abs(result.theta["w"][0] - 6.25))


@pytest.mark.long
def test_commands_use_the_best_parameters_of_a_running_server(
    tmp_path: Path, walk: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    walk["data"]["test"] = "validation.npz"
    with LocalCluster(1, tmp_path, tmp_path) as cluster:
        result = ps.train(ps.Job.from_dict(walk), server=cluster.address, base=tmp_path, run=tmp_path / "run")
        assert result.metrics == {"test_loss": 0.25}
        at = ("--server", cluster.address)
        assert run_cli("export", *at, "--out", str(tmp_path / "theta.npz")) == 0
        printed = capsys.readouterr().out
        assert "version 6 (after epoch 3, with the best validation score)" in printed
        assert result.theta_sha256 in printed
        assert np.load(tmp_path / "theta.npz")["w"] == [6.0]
        assert run_cli("evaluate", *at, "--base", str(tmp_path)) == 0
        assert capsys.readouterr().out == "test_loss 0.25\n"
        with ps.Client(cluster.address) as client:
            assert client.pull()[0]["w"] == [10.0]


@pytest.mark.long
@pytest.mark.parametrize("workers", [0, 2])
def test_arrays_can_be_validation_data(tmp_path: Path, workers: int) -> None:
    rng = np.random.default_rng(0)
    x = rng.normal(size=(120, 3))
    y = x @ [1.0, 2.0, 3.0]
    data, validation = (x[:100], y[:100]), (x[100:], y[100:])
    how: dict[str, Any] = {"workers": workers, "epochs": 4, "run": tmp_path / "run"}
    result = ps.train("linear_regression", data, validation=validation, validate_every=2, **how)
    assert [each.epoch for each in result.validations] == [2.0, 4.0]
    assert result.best is not None
    errors = y[100:] - result.predict(x[100:])
    assert result.best.metrics["rmse"] == pytest.approx(np.sqrt(np.mean(errors**2)), rel=1e-5)
    assert "after epoch 4" in result._repr_html_()


def test_penalties_are_not_part_of_the_validation_loss() -> None:
    rng = np.random.default_rng(0)
    x = rng.normal(size=(200, 3))
    data = x, (x[:, 0] > 0).astype(int)
    last = ps.train("logistic_regression", data, validation=data, l2=1.0, epochs=2, workers=0).validations[-1]
    assert last.loss == pytest.approx(last.metrics["log_loss"], rel=1e-4)


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.long)])
def test_unseen_categories_are_scored_as_the_saved_model_predicts_them(tmp_path: Path, workers: int) -> None:
    pandas = pytest.importorskip("pandas")
    rng = np.random.default_rng(0)
    x = rng.normal(size=200_000)
    y = (x + rng.logistic(size=len(x)) > 0).astype(int)
    city = np.where(rng.random(len(x)) < 0.01 + 0.2 * y, "Graz", "Linz")
    train = pandas.DataFrame({"x": x, "city": city, "y": y})
    validation = train[:1000].assign(city="Wels")
    run = tmp_path / "run"
    result = ps.train("logistic_regression", train, label="y", validation=validation, workers=workers, run=run)
    assert result.optimizer == "lbfgs"
    assert result.best is not None
    graz = np.mean(city == "Graz")
    logits = x[:1000] * result.theta["w"][0] + result.theta["b"] + result.theta["w"][1:] @ [graz, 1 - graz]
    log_loss = np.mean(np.logaddexp(0, logits) - y[:1000] * logits)
    assert result.best.scores["loss"] == pytest.approx(log_loss, abs=1e-4)


@pytest.mark.parametrize("stop", [{}, {"early_stopping": 1000}], ids=["last", "best"])
def test_lbfgs_calls_its_parameters_the_best_only_if_validation_chose_them(
    stop: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    x = np.random.default_rng(0).normal(size=(40, 3))
    y = x @ [1.0, 2.0, 3.0] > 0
    # The validation labels are the opposite, so training makes their loss worse.
    result = ps.train("logistic_regression", (x, y), validation=(x, ~y), workers=0, **stop)
    assert result.optimizer == "lbfgs"
    is_best = result.best.loss == min(each.loss for each in result.validations)
    assert is_best == bool(stop)
    print_result(result)
    assert ("best validation" in capsys.readouterr().out) == is_best
    assert ("best validation" in result._repr_html_()) == is_best


@pytest.mark.ci
def test_a_server_evaluates_the_parameters_that_lbfgs_returns(tmp_path: Path) -> None:
    x = np.random.default_rng(0).normal(size=(40, 3))
    y = (x @ [1.0, 2.0, 3.0] > 0).astype(int)
    np.savez(tmp_path / "train.npz", x=x, y=y)
    np.savez(tmp_path / "opposite.npz", x=x, y=1 - y)
    data = {"source": "train.npz", "validation": "opposite.npz", "test": "opposite.npz"}
    job = ps.Job.from_dict({"task": {"use": "logistic_regression"}, "data": data})
    with LocalCluster(1, tmp_path, tmp_path) as cluster, ps.Client(cluster.address) as client:
        theta = ps.train(job, server=cluster.address, base=tmp_path).theta
        scores = client.evaluate(base=tmp_path)
    margins = (1 - 2 * y) * (x @ theta["w"] + theta["b"])
    assert scores["test_log_loss"] == pytest.approx(np.logaddexp(0, -margins).mean(), rel=1e-4)
