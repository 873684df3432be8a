"""A job that starts from a run directory continues with the optimizer's state, or says why it does not."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pytest
from scipy.sparse import csr_array

import paramserver as ps
from paramserver.launch.local.cluster import LocalCluster
from paramserver.models.loading.access import Access
from paramserver.snapshots.files import newest_snapshots, snapshot_files
from paramserver.training.directory.start_run import read_last_snapshot
from paramserver.training.runs.snapshot_copy import CopyBudget
from paramserver.wire.errors import StateError

RNG = np.random.default_rng(0)
X = RNG.standard_normal((60, 30)) * (RNG.random((60, 30)) < 0.2)
Y = (X.sum(axis=1) > 0).astype(int)
SPARSE = csr_array(X), Y
#: Every step has all rows, so two runs must end with the same bits as one run of their total length.
FULL_BATCH: dict[str, Any] = {"batch_size": 0, "shards": 1, "workers": 0}
ADAM = FULL_BATCH | {"optimizer": "adam", "learning_rate": 0.05}
DIFFERENCE: dict[str, Any] = {"local_update": "difference", "local_learning_rate": 0.1}
ADAGRAD_V = {"tensors": ["v"], "name": "adagrad", "initial_accumulator": 0.1}
FTRL_W = {"tensors": ["w"], "name": "ftrl", "learning_rate": 0.7, "l1": 0.001}
CARRIED = "start: the optimizer's state is carried over from "
NOT_CARRIED = "start: the optimizer's state is not carried over, because "


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def note_of(result: ps.Result) -> str:
    assert result.data is not None
    (note,) = (note for note in result.data.notes if note.startswith("start: "))
    return note


class Line:
    def init(self, _rng: np.random.Generator, batch: Any) -> dict[str, Any]:
        return {"w": np.zeros(batch.x.shape[1])}

    def loss_and_grad(self, params: dict[str, Any], batch: Any) -> tuple[float, dict[str, Any]]:
        error = batch.x @ params["w"] - batch.y
        return float(error @ error) / (2 * batch.n), {"w": batch.x.T @ error / batch.n}

    def predict(self, params: dict[str, Any], batch: Any) -> Any:
        return batch.x @ params["w"]


class Averaging:
    """Depends on both its state and the number of the update."""

    state: ClassVar = ["total", "last"]

    def update(self, theta: Any, gradient: Any, state: dict[str, Any], step: Any, _rng: Any) -> Any:
        state["total"] += gradient + 0.5 * state["last"]
        state["last"] = gradient
        return theta - step.learning_rate * state["total"] / step.number


@pytest.mark.parametrize(
    ("model", "optimizer"),
    [
        (Line, {"optimizer": Averaging}),
        (Line, {"optimizer": "sgd", "momentum": 0.9, "local_steps": 2} | DIFFERENCE),
        ("mlp", {"optimizer": "adamw", "groups": [{"tensors": ["b*"], "learning_rate": 0.1}]}),
        ("factorization_machine", {"optimizer": "adam"}),
        ("factorization_machine", {"optimizer": "rmsprop", "momentum": 0.5}),
        ("factorization_machine", {"optimizer": "adam", "groups": [ADAGRAD_V, FTRL_W]}),
        ("factorization_machine", {"optimizer": "sgd", "groups": [{"tensors": ["v"], "name": "adam"}]}),
        ("factorization_machine", {"optimizer": "ftrl", "groups": [{"tensors": ["v"], "name": "sgd"}]}),
        ("sparse_logistic_regression", {"optimizer": "adagrad"}),
        ("sparse_logistic_regression", {"optimizer": "ftrl", "l1": 0.5}),
    ],
)
def test_three_runs_equal_one_long_run(model: Any, optimizer: dict[str, Any]) -> None:
    data = (X, Y) if model is Line else SPARSE
    settings = FULL_BATCH | optimizer
    whole = ps.train(model, data, steps=6, **settings)
    ps.train(model, data, steps=2, run="first", **settings)
    second = ps.train(model, data, steps=2, start="first", run="second", **settings)
    third = ps.train(model, data, steps=2, start=second, **settings)
    assert note_of(third) == CARRIED + "second"
    assert third.theta_sha256 == whole.theta_sha256


def plain_adam(days: Iterable[tuple[Any, Any, list[float]]]) -> Any:
    """Return the weights of `Line` after a step at each of a day's rates."""
    w, mean, square = np.zeros((3, X.shape[1]))
    count = 0
    for x, y, rates in days:
        for rate in rates:
            count += 1
            gradient = x.T @ (x @ w - y) / len(y)
            mean = 0.9 * mean + 0.1 * gradient
            square = 0.999 * square + 0.001 * gradient**2
            w = w - rate * mean / (1 - 0.9**count) / (np.sqrt(square / (1 - 0.999**count)) + 1e-8)
    return w


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_adam_keeps_counting_while_a_schedule_with_another_rate_begins_again(mode: str) -> None:
    settings = ADAM | {"dtype": "float64", "mode": mode, "steps": 3}
    ps.train(Line, (X[:30], Y[:30]), run="first", **settings)
    now = ps.train(Line, (X[30:], Y[30:]), start="first", **settings | {"learning_rate": 0.2, "warmup_steps": 2})
    expected = plain_adam([(X[:30], Y[:30], [0.05] * 3), (X[30:], Y[30:], [0.1, 0.2, 0.2])])
    np.testing.assert_allclose(now.theta["w"], expected, rtol=1e-9)


def test_a_standardised_linear_model_continues_in_the_units_of_its_training() -> None:
    data = 100 * X + 7, 50 * X.sum(axis=1) + 3
    settings = ADAM | {"dtype": "float64"}
    whole = ps.train("linear_regression", data, steps=6, **settings)
    ps.train("linear_regression", data, steps=3, run="first", **settings)
    now = ps.train("linear_regression", data, steps=3, start="first", **settings)
    np.testing.assert_allclose(now.theta["w"], whole.theta["w"], rtol=1e-9)


def test_new_features_get_the_initial_state() -> None:
    settings = FULL_BATCH | {"optimizer": "adagrad", "initial_accumulator": 0.3, "steps": 3}
    narrow = csr_array(X[:, :20])
    padded = csr_array((narrow.data, narrow.indices, narrow.indptr), X.shape)
    results = []
    for name, x in {"narrow": narrow, "padded": padded}.items():
        ps.train("logistic_regression", (x, Y), run=name, **settings)
        results.append(ps.train("logistic_regression", SPARSE, start=name, **settings))
    assert note_of(results[0]) == CARRIED + "narrow"
    np.testing.assert_allclose(results[0].theta["w"], results[1].theta["w"], atol=1e-6)


def one_hot(keys: Iterable[int], flipped: bool = False) -> tuple[Any, Any]:
    columns = np.array([*keys])
    x = csr_array((np.ones(columns.size), columns, np.arange(columns.size + 1)), (columns.size, 100))
    return x, (columns + flipped) % 2


def stored_table(run: str) -> Any:
    parameters = newest_snapshots(Path(run, "state"))[0].parameters
    assert parameters is not None
    return parameters.tables["w"]


def test_state_and_ages_come_from_the_last_snapshot_if_validation_chose_earlier_parameters() -> None:
    model = "sparse_logistic_regression"
    settings = FULL_BATCH | {"optimizer": "adagrad", "initial_accumulator": 0.25, "table_max_age": 1000}
    # The validation labels are the opposite, so the first score is the best.
    first = ps.train(model, one_hot(range(10)), validation=one_hot(range(10), True), steps=5, run="first", **settings)
    assert first.best is not None
    assert first.best.version == 1
    ps.train(model, one_hot(range(10, 20)), steps=1, start="first", run="second", **settings)
    before, now = stored_table("first"), stored_table("second")
    assert (now.rows[:10] == first.theta["w.rows"]).all()
    assert (now.rows[:10] != before.rows).all()
    assert (now.state["accumulator"][:10] == before.state["accumulator"]).all()
    assert now.touched.tolist() == [0] * 10 + [1] * 10


def test_a_row_that_only_the_best_parameters_have_gets_the_initial_state_and_keeps_its_age() -> None:
    model = "sparse_logistic_regression"
    settings = FULL_BATCH | {"optimizer": "adagrad", "initial_accumulator": 0.25}
    ps.train(model, one_hot(range(10)), steps=1, run="first", table_max_age=3, **settings)
    worse = one_hot(range(10, 20), True)
    ps.train(
        model,
        one_hot(range(10, 20)),
        validation=worse,
        steps=6,
        start="first",
        run="second",
        table_max_age=3,
        **settings,
    )
    assert stored_table("second").keys.tolist() == [*range(10, 20)]
    ps.train(model, one_hot(range(20, 30)), steps=1, start="second", run="third", table_max_age=1000, **settings)
    now = stored_table("third")
    assert now.touched.tolist() == [-6] * 10 + [0] * 10 + [1] * 10
    assert (now.state["accumulator"][:10] == 0.25).all()
    assert (now.state["accumulator"][10:20] == stored_table("second").state["accumulator"]).all()


@pytest.mark.parametrize("model", ["sparse_logistic_regression", "logistic_regression"])
@pytest.mark.parametrize("change", ["validation", "rate"])
def test_ftrl_continues_from_the_parameters_that_the_run_returned(model: str, change: str) -> None:
    settings = FULL_BATCH | {"optimizer": "ftrl", "l1": 0.01, "learning_rate": 0.5, "reduce": "sum"}
    validation = (SPARSE[0], 1 - Y) if change == "validation" else None
    first = ps.train(model, SPARSE, validation=validation, steps=10, run="first", **settings)
    settings["learning_rate"] = 5.0 if change == "rate" else 0.5
    if model == "logistic_regression":
        settings["alpha"] = 0.0
    # These features are so small that their gradients move no weight.
    now = ps.train(model, (SPARSE[0] * 1e-9, Y), steps=1, start="first", **settings)
    name = "w" if model == "logistic_regression" else "w.rows"
    assert note_of(now) == CARRIED + "first"
    np.testing.assert_allclose(now.theta[name], first.theta[name], atol=1e-5)


def test_ftrl_in_a_group_keeps_its_rows_if_its_rate_changes() -> None:
    model = "sparse_logistic_regression"
    first = ps.train(model, SPARSE, steps=10, run="first", groups=[FTRL_W], **ADAM)
    faster = [FTRL_W | {"learning_rate": 5.0}]
    now = ps.train(model, (SPARSE[0] * 1e-9, Y), steps=1, start="first", groups=faster, **ADAM)
    assert note_of(now) == CARRIED + "first"
    assert np.abs(first.theta["w.rows"]).max() > 0.01
    np.testing.assert_allclose(now.theta["w.rows"], first.theta["w.rows"], atol=1e-5)


@pytest.mark.parametrize("name", ["rmsprop", "ftrl"])
def test_another_optimizer_for_a_table_starts_without_state(name: str) -> None:
    model = "factorization_machine"
    ps.train(model, SPARSE, steps=2, run="first", groups=[ADAGRAD_V], table_max_age=9, **ADAM).save("saved")
    settings = ADAM | {"steps": 2, "groups": [{"tensors": ["v"], "name": name}], "table_max_age": 9}
    now = ps.train(model, SPARSE, start="first", **settings)
    assert note_of(now) == NOT_CARRIED + f"first was trained with another optimizer for v: adagrad, not {name}"
    assert now.theta_sha256 == ps.train(model, SPARSE, start="saved", **settings).theta_sha256


@pytest.mark.parametrize(
    ("before", "now", "reason"),
    [
        ({"optimizer": "adagrad"}, {}, "first was trained with another optimizer: adagrad, not adam"),
        ({"optimizer": "sgd"}, {"optimizer": "sgd", "momentum": 0.9}, "sgd, not sgd with momentum"),
        ({"optimizer": "sgd"}, {"optimizer": "sgd"}, "sgd without momentum has none"),
        ({"reduce": "sum"}, {}, "another reduce: sum, not mean"),
        (DIFFERENCE, {}, "another local_update"),
        ({"optimizer": "lbfgs", "learning_rate": None}, {"optimizer": "lbfgs", "learning_rate": None}, "the state of"),
        ({"durability": "none"}, {}, "first has no snapshot"),
    ],
)
def test_a_state_that_does_not_suit_the_job_is_left_out_with_the_reason(
    before: dict[str, Any], now: dict[str, Any], reason: str
) -> None:
    ps.train(Line, (X, Y), steps=2, run="first", **ADAM | before)
    result = ps.train(Line, (X, Y), steps=2, start="first", **ADAM | now)
    assert note_of(result).startswith(NOT_CARRIED)
    assert reason in note_of(result)
    assert result.theta_sha256 == ps.train(Line, (X, Y), steps=2, start="first/theta.npz", **ADAM | now).theta_sha256


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("killed", "the run in first is unfinished"),
        ("old", "the last snapshot in first is from step 2, not from the run's last step"),
        ("foreign", "the snapshot in first belongs to another job"),
        ("damaged", "first has no snapshot"),
    ],
)
def test_a_snapshot_that_does_not_belong_to_the_result_is_not_used(fault: str, reason: str) -> None:
    ps.train(Line, (X, Y), steps=2, run="first", **ADAM)
    shutil.copytree("first/state", "old")
    ps.train(Line, (X, Y), steps=4, run="first", **ADAM)
    if fault == "killed":
        Path("first/result.json").unlink()
    elif fault == "damaged":
        for file in snapshot_files(Path("first/state")):
            file.write_bytes(file.read_bytes()[:-1] + b"?")
    else:
        ps.train(Line, (X, Y), steps=4, run="other", **ADAM)
        shutil.rmtree("first/state")
        shutil.move("old" if fault == "old" else "other/state", "first/state")
    assert note_of(ps.train(Line, (X, Y), start="first", **ADAM)) == NOT_CARRIED + reason


def test_a_restricted_worker_follows_no_link_out_of_its_folders(tmp_path: Path) -> None:
    run = tmp_path / "allowed/first"
    ps.train(Line, (X, Y), steps=2, run=run, **ADAM)
    access = Access(run.parent)
    assert read_last_snapshot(run, "first", access)
    shutil.move(run / "state", tmp_path / "elsewhere")
    (run / "state").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(StateError, match="may not read"):
        read_last_snapshot(run, "first", access)


def test_a_saved_model_has_no_state_and_each_run_logs_one_line(caplog: pytest.LogCaptureFixture) -> None:
    first = ps.train("mlp", (X, Y), steps=2, run="first", **ADAM)
    first.save("saved")
    assert Path("saved/theta.safetensors").stat().st_size < 1.1 * sum(each.nbytes for each in first.theta.values())
    assert not Path("saved/state").exists()
    for start in ("first", "first", "saved"):
        ps.train("mlp", (X, Y), start=start, **ADAM)
    lines = [line for line in caplog.messages if "optimizer's state" in line]
    assert lines == [CARRIED + "first", CARRIED + "first", NOT_CARRIED + "only a run directory has it"]


def test_a_result_whose_parameters_were_edited_is_not_replaced_by_its_directory() -> None:
    first = ps.train(Line, (X, Y), steps=5, run="first", **ADAM)
    first.theta["w"][:] = 0
    now = ps.train(Line, (X, Y), steps=1, start=first, **ADAM)
    assert now.theta_sha256 == ps.train(Line, (X, Y), steps=1, **ADAM).theta_sha256


@pytest.mark.parametrize("run", ["day1", "~/day1"])
def test_a_result_leads_to_its_run_from_any_working_directory(monkeypatch: pytest.MonkeyPatch, run: str) -> None:
    first = ps.train(Line, (X, Y), steps=3, run=run, **ADAM)
    assert note_of(ps.train(Line, (X, Y), steps=3, start=first, **ADAM)).startswith(CARRIED)
    Path("elsewhere").mkdir()
    monkeypatch.chdir("elsewhere")
    assert note_of(ps.train(Line, (X, Y), steps=3, start=first, **ADAM)).startswith(CARRIED)


def test_your_own_model_trains_for_one_epoch_unless_it_stops_early() -> None:
    settings: dict[str, Any] = {"batch_size": 20, "workers": 0}
    assert ps.train(Line, (X, Y), run="first", **settings).steps > 3
    assert ps.train(Line, (X, Y), start="first", **settings).steps == 3
    assert ps.train(Line, (X, Y), start="first", validation=(X, Y), early_stopping=3, **settings).steps > 3


def test_a_continued_run_keeps_the_carried_state_after_the_earlier_snapshots_are_deleted() -> None:
    model = "factorization_machine"
    ps.train(model, SPARSE, steps=2, run="first", **ADAM)
    ps.train(model, SPARSE, steps=2, start="first", run="second", **ADAM)
    shutil.rmtree("first/state")
    continued = ps.train(model, SPARSE, steps=4, start="first", run="second", **ADAM)
    assert continued.theta_sha256 == ps.train(model, SPARSE, steps=6, **ADAM).theta_sha256


def test_a_run_is_not_continued_if_its_start_has_changed() -> None:
    # The first parameters stay the best, so a longer run changes only the state.
    settings = ADAM | {"validation": (X, -Y)}
    best = ps.train(Line, (X, Y), steps=2, run="first", **settings).theta_sha256
    ps.train(Line, (X, Y), start="first", run="second", **ADAM)
    assert ps.train(Line, (X, Y), steps=4, run="first", **settings).theta_sha256 == best
    with pytest.raises(ps.RequestError, match="another job: first/state has changed"):
        ps.train(Line, (X, Y), start="first", run="second", **ADAM)


def test_a_run_cannot_start_from_its_own_directory() -> None:
    first = ps.train(Line, (X, Y), steps=2, run="first", **ADAM)
    with pytest.raises(ps.RequestError, match="give it another directory"):
        ps.train(Line, (X, Y), steps=2, start="first", run="first", **ADAM)
    assert json.loads(Path("first/result.json").read_text(encoding="utf-8"))["theta_sha256"] == first.theta_sha256


@pytest.mark.long
@pytest.mark.parametrize("groups", [[], [ADAGRAD_V, FTRL_W]])
def test_the_number_of_servers_may_change_between_the_days_and_within_one(groups: list[dict[str, Any]]) -> None:
    model = "factorization_machine"
    settings = ADAM | {"workers": 1, "table_max_age": 100, "groups": groups}
    ps.train(model, SPARSE, steps=2, run="first", servers=3, **settings)
    ps.train(model, SPARSE, steps=2, start="first", run="second", servers=2, **settings)
    continued = ps.train(model, SPARSE, steps=4, start="first", run="second", servers=1, **settings)
    whole = ps.train(model, SPARSE, steps=6, **settings | {"workers": 0})
    for name in ("b", "w.rows", "v.rows"):
        assert (continued.theta[name] == whole.theta[name]).all()


@pytest.mark.long
@pytest.mark.parametrize("servers", [1, 2])
def test_the_client_of_a_running_server_copies_the_final_state_whatever_its_budget(
    servers: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(CopyBudget, "is_due", lambda *_: False)
    np.savez("data.npz", x=X, y=Y)
    settings: dict[str, Any] = {"optimizer": "adam", "batch_size": 0, "shards": 1}
    with LocalCluster(1, tmp_path, tmp_path, servers=servers) as cluster:
        first = ps.train("mlp", "data.npz", steps=2, run="runs/first", server=cluster.address, **settings)
        now = ps.train("mlp", "data.npz", steps=2, start=first, server=cluster.address, **settings)
    assert now.theta_sha256 == ps.train("mlp", "data.npz", steps=4, workers=0, **settings).theta_sha256
