"""`train(model, data, …)` with the models, data and settings that a data scientist typically has."""

from __future__ import annotations

import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.training.in_process.client import InProcessClient
from paramserver.training.settings.framework_names import FAMILIAR_NAMES

RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=(300, 3))
Y = X @ [1.0, -2.0, 0.5] + 3


class Line:
    """A least-squares line that is defined in an importable module."""

    def __init__(self, slope: float = 0.0) -> None:
        self.slope = slope

    def init(self, _rng: Any, batch: ps.Batch) -> dict[str, Any]:
        return {"w": np.full(batch.x.shape[1], self.slope, batch.x.dtype), "b": np.zeros(1, batch.x.dtype)}

    def loss_and_grad(self, params: dict[str, Any], batch: ps.Batch) -> Any:
        error = self.predict(params, batch) - batch.y
        return np.mean(error**2), {"w": 2 * batch.x.T @ error / batch.n, "b": 2 * error.mean(keepdims=True)}

    def predict(self, params: dict[str, Any], batch: ps.Batch) -> Any:
        return batch.x @ params["w"] + params["b"]


class Seeded(Line):
    def __init__(self, seed: int) -> None:
        super().__init__(seed)


def test_a_model_can_be_an_instance_a_class_or_a_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    results = [
        ps.train(Line(slope=1.0), (X, Y), test=(X, Y), epochs=50),
        ps.train(Line, (X, Y), test=(X, Y), options={"slope": 1.0}, epochs=50),
        ps.train("linear_regression", (X, Y), test=(X, Y), epochs=50, standardize=False),
    ]
    assert results[0].theta_sha256 == results[1].theta_sha256
    for result in results:
        assert result.metrics["test_rmse"] < 0.01
        assert result.theta["w"] == pytest.approx([1, -2, 0.5], abs=0.01)
        assert result.run is None
        assert len(repr(result)) < 200
    assert not list(tmp_path.iterdir())


@pytest.mark.long
def test_worker_processes_match_in_process_training_bit_for_bit(tmp_path: Path) -> None:
    here = ps.train(Line(), (X, Y), workers=0, epochs=5)
    there = ps.train(Line(), (X, Y), workers=2, epochs=5, run=tmp_path / "run")
    assert there.theta_sha256 == here.theta_sha256
    assert [point.loss for point in there.history] == [point.loss for point in here.history]
    assert sum(there.gradient_counts.values()) == 40
    assert here.gradient_counts == {}
    # The run keeps no copy of the data.
    assert not list((tmp_path / "run" / "data").iterdir())
    assert ps.train(Line(), (X, Y), workers=2, epochs=5, run=tmp_path / "run").theta_sha256 == here.theta_sha256


@pytest.mark.long
def test_column_major_and_row_major_arrays_give_identical_parameters() -> None:
    """`DataFrame.to_numpy()` is column-major, and the files for worker processes are row-major."""

    class Lines:
        def init(self, _rng: Any, batch: ps.Batch) -> dict[str, Any]:
            return {"w": np.zeros((batch.x.shape[1], batch.y.shape[1]))}

        def loss_and_grad(self, params: dict[str, Any], batch: ps.Batch) -> Any:
            error = batch.x @ params["w"] - batch.y
            return np.mean(error**2), {"w": batch.x.T @ error / batch.n + batch.y.mean(axis=0)}

    settings: dict[str, Any] = {"dtype": "float64", "standardize": True, "batch_size": 0, "workers": 0}
    x, y = RANDOM.normal(5, 3, (3001, 7)), RANDOM.normal(size=(3001, 3))
    one, other = (ps.train(Lines(), (order(x), order(y)), **settings) for order in (np.array, np.asfortranarray))
    assert one.theta_sha256 == other.theta_sha256


@pytest.mark.long
def test_an_interrupted_run_keeps_no_copy_of_the_data_and_continues_with_the_same_call(tmp_path: Path) -> None:
    def interrupt(update: ps.Update) -> None:
        if update.step:
            raise KeyboardInterrupt

    given: dict[str, Any] = {"steps": 800, "batch_size": 10}
    with pytest.raises(KeyboardInterrupt):
        ps.train(Line(), (X, Y), workers=1, run=tmp_path / "run", progress=interrupt, **given)
    assert not list((tmp_path / "run" / "data").iterdir())
    result = ps.train(Line(), (X, Y), workers=1, run=tmp_path / "run", **given)
    assert (result.status, result.steps) == ("done", 800)
    assert result.theta_sha256 == ps.train(Line(), (X, Y), workers=0, **given).theta_sha256


@pytest.mark.long
def test_validation_data_choose_the_parameters() -> None:
    seen: list[ps.Validation] = []
    given: dict[str, Any] = {"validation": (X[:50], Y[:50] + 1), "epochs": 6, "batch_size": 20, "validate_every": 2}
    here = ps.train(Line(), (X, Y), workers=0, progress=lambda update: seen.extend(update.validations), **given)
    assert [validation.epoch for validation in seen] == pytest.approx([2, 4, 6], abs=0.1)
    assert here.best is not None
    assert here.best.loss == min(validation.loss for validation in seen)
    assert "validation_loss" in repr(here)
    there = ps.train(Line(), (X, Y), workers=1, run=False, **given)
    assert (there.theta_sha256, there.best and there.best.loss) == (here.theta_sha256, here.best.loss)


@pytest.mark.long
def test_the_result_is_identical_where_blas_would_use_several_threads() -> None:
    x = np.random.default_rng(0).normal(size=(3000, 400))
    given: dict[str, Any] = {"options": {"hidden": [300]}, "steps": 2, "batch_size": 0, "learning_rate": 0.01}
    here, there = (ps.train("mlp", (x, x[:, 0] > 0), workers=count, run=False, **given) for count in (0, 1))
    assert there.theta_sha256 == here.theta_sha256
    assert there.predict(x[:5]).tolist() == here.predict(x[:5]).tolist()


@pytest.mark.long
def test_a_data_frame_with_text_and_missing_values_trains_alike_in_process_and_with_workers() -> None:
    pandas = pytest.importorskip("pandas")
    table = pandas.DataFrame({"age": X[:, 0], "city": ["Graz", "Linz", "Wien"] * 100, "bought": ["no", "yes"] * 150})
    table.loc[5, "age"] = None
    given: dict[str, Any] = {"label": "bought", "standardize": True, "missing": "mean", "epochs": 3}
    test = table[["bought", "city", "age"]]
    here = ps.train("logistic_regression", table, test=test, workers=0, **given)
    there = ps.train("logistic_regression", table, test=test, workers=1, run=False, **given)
    assert there.theta_sha256 == here.theta_sha256
    assert there.metrics == here.metrics
    with pytest.raises(ps.DataError, match="missing"):
        ps.train("logistic_regression", table, label="bought")


@pytest.mark.long
def test_an_error_in_the_model_is_reported_once_with_its_line(capfd: pytest.CaptureFixture[str]) -> None:
    # Without a module, the class is sent with its code.
    code = "class Faulty:\n def init(self, rng, batch):\n  return rng.unknown\n def loss(self, params, batch): ..."
    names: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(code, "cell.py", "exec"), names)
    for workers, place in ((0, r"^Faulty.*\(cell\.py, line 3\)"), (1, r"Faulty.*\(init, line 3\)")):
        with pytest.raises(ps.ModelError, match=place):
            ps.train(names["Faulty"], (X, Y), workers=workers, run=False)
    assert capfd.readouterr() == ("", "")


SCRIPT = """
import os
import numpy as np
import paramserver as ps
from beside import shift

print("started", os.getpid(), flush=True)
THREE = 3

class Mean:
    def init(self, rng, batch):
        return {"m": np.zeros(1, batch.x.dtype)}
    def loss_and_grad(self, params, batch):
        error = params["m"] - shift(batch.y) - THREE
        return np.mean(error**2), {"m": 2 * error.mean(keepdims=True)}

result = ps.train(Mean(), (np.ones((50, 1)), np.arange(50.0)), workers=2, epochs=100, run=False)
print(round(float(result.theta["m"][0]), 3), sorted(result.gradient_counts))
"""


@pytest.mark.long
@pytest.mark.parametrize("how", ["script", "session"])
def test_a_class_from_an_unguarded_script_or_an_interactive_session_reaches_the_workers(
    tmp_path: Path, how: str
) -> None:
    folder = tmp_path / "code"
    folder.mkdir()
    (folder / "beside.py").write_text("def shift(y): return y + 1\n")
    (folder / "script.py").write_text(SCRIPT)
    command = [sys.executable, *(["code/script.py"] if how == "script" else ["-"])]
    text = f"import sys; sys.path.append('code')\n{SCRIPT}"
    done = subprocess.run(command, cwd=tmp_path, input=text, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    started, result = done.stdout.splitlines()
    assert started.startswith("started ")
    assert result == "28.5 ['worker-0', 'worker-1']"
    assert [path.name for path in tmp_path.iterdir()] == ["code"]


def test_settings_are_the_keys_of_a_job_file(tmp_path: Path) -> None:
    result = ps.train(
        "linear_regression",
        (X, Y),
        run=tmp_path / "run",
        epochs=np.int64(2),
        batch_size=10,
        shards=3,
        optimizer="adam",
        learning_rate=np.float32(0.5),
        momentum=0.0,
        stop={"max_seconds": 60.0},
    )
    job = ps.Job.from_json((tmp_path / "run" / "job.json").read_text())
    assert (job.train.epochs, job.data.batch_size, job.data.shards) == (2, 10, 3)
    assert (job.optimizer.name, job.optimizer.learning_rate, job.stop.max_seconds) == ("adam", 0.5, 60)
    assert result.steps == 60
    again = ps.train(job, (X, Y), workers=0, epochs=1)
    assert again.steps == 30


@pytest.mark.parametrize(
    ("arguments", "settings", "message"),
    [
        ((Line, (X, Y)), {"epoch": 3}, "unknown setting 'epoch', did you mean 'epochs'"),
        ((Line, (X, Y)), {"train": 3}, "train is 3; a dict"),
        ((Line, (X, Y)), {"epochs": -1}, r"'train.epochs' is -1"),
        ((Line,), {}, r"needs data: arrays such as \(X, y\)"),
        (((X, Y),), {}, "the model is of type tuple"),
        ((Line, X), {}, r"no separate labels: name the column .* label='price', or give \(X, y\)"),
        ((Line, (X, Y[:-1])), {}, "x has 300 rows but there are 299 labels"),
        ((Line, (X, Y)), {"options": {"slop": 1}}, "'session:Line' has no option 'slop', did you mean 'slope'"),
        ((Line, (X, Y)), {"slop": 1}, "unknown setting 'slop', did you mean 'slope'"),
        ((Line, (X, Y)), {"options": {"slope": 1}, "slope": 2}, "slope is given twice"),
        ((Line, (X, Y)), {"iterations": 100}, "unknown setting 'iterations': use steps"),
        ((Line, (X, Y)), {"lr": 1}, "unknown setting 'lr': use learning_rate"),
        ((Line, (X, Y)), {"aggregate": "krum", "byzantine": 1}, "'byzantine': copy examples/methods/krum.py"),
        ((Line, (X, Y)), {"num_workers": 4}, "unknown setting 'num_workers', did you mean 'workers'"),
        ((Line, (X, Y)), {"n_jobs": 4}, "unknown setting 'n_jobs': use workers"),
        (("logistic_regression", (X, Y)), {"C": 1.0}, r"unknown setting 'C': use alpha=0\.5 / C"),
        ((Line, (X, Y)), {"patience": 5}, r"patience.*use early_stopping"),
        ((Seeded, (X, Y)), {"seed": 1}, r"give options=\{'seed': 1\} or train=\{'seed': 1\}"),
    ],
)
def test_wrong_arguments_are_explained(arguments: Any, settings: Any, message: str) -> None:
    with pytest.raises(ps.RequestError, match=message):
        ps.train(*arguments, **settings)


def test_no_job_key_collides_with_an_argument_name_of_another_library() -> None:
    """A job key or a model option never triggers the hint that is meant for users of another library."""
    keys = {key for field in ps.Job.model_fields.values() for key in getattr(field.annotation, "model_fields", ())}
    assert not FAMILIAR_NAMES.keys() & keys


def test_options_of_the_model_are_arguments_too() -> None:
    # The job has keys `l2` and `rank` too, for ftrl and for compression.
    given: dict[str, Any] = {"workers": 0, "steps": 1}
    assert ps.train("mlp", (X, Y), hidden=(5,), l2=0.5, **given).job.task.options == {"hidden": [5], "l2": 0.5}
    pairs = {"user": [*"abcd"], "item": [*"efgh"], "stars": [1.0, 2.0, 3.0, 4.0]}
    for rank in (2, 16):
        found = ps.train("matrix_factorization", pairs, label="stars", hash=["user", "item"], rank=rank, **given)
        # Besides the factors, a row has a bias and two sums of squares.
        assert found.theta["factors.rows"].shape[1] == rank + 3
    assert ps.train(Line, (X, Y), slope=2.0, **given).job.task.options == {"slope": 2.0}


def test_columns_are_named_by_text_or_number() -> None:
    table = np.column_stack([X, Y])
    result = ps.train("linear_regression", table, label=3, ignore=(1,), epochs=1)
    assert result.data is not None
    assert (result.data.features, result.data.rows) == (2, 300)


@pytest.mark.long
def test_a_long_job_uses_worker_processes_unless_the_model_prevents_it(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(InProcessClient, "forecast", lambda *_: 1.0)
    monkeypatch.setattr("paramserver.training.train_call.usable_cores", lambda: 2)
    given: dict[str, Any] = {"epochs": 2, "run": tmp_path / "run"}
    there = ps.train(Line(), (X, Y), **given)
    assert len(there.gradient_counts) == 2
    model = Line()
    with open(tmp_path / "log", "w") as model.log:  # type: ignore[attr-defined]
        here = ps.train(model, (X, Y), epochs=2)
    assert here.gradient_counts == {}
    assert here.theta_sha256 == there.theta_sha256
    assert [point.step for point in here.history] == [point.step for point in there.history] == [1, 2, 3, 4]


@pytest.mark.long
def test_a_running_server_trains_a_model_from_a_file() -> None:
    folder = Path(__file__).parent
    with ps.LocalCluster(1, base=folder) as cluster:
        there = ps.train(Line(1.0), "builtin:linear", server=cluster.address, base=folder, run=False, epochs=3)
    assert there.theta_sha256 == ps.train(Line(1.0), "builtin:linear", workers=0, epochs=3).theta_sha256


def test_few_rows_make_few_shards() -> None:
    assert ps.train("linear_regression", ([[0.0], [1.0]], [1.0, 3.0]), epochs=3).steps == 3


def test_a_model_that_cannot_be_copied_is_an_error_with_a_remedy(tmp_path: Path) -> None:
    model = Line()
    with open(tmp_path / "log", "w") as model.log:  # type: ignore[attr-defined]
        with pytest.raises(ps.ModelError, match=r"cannot be sent to worker processes.*workers=0"):
            ps.train(model, (X, Y), workers=1, run=tmp_path / "run")
        assert not (tmp_path / "run").exists()
        ps.train(model, (X, Y), workers=0, epochs=1)


@pytest.mark.long
def test_a_replaced_model_is_not_loaded(tmp_path: Path) -> None:
    ps.train(Line(), (X, Y), workers=1, epochs=1, run=tmp_path / "run")
    [file] = (tmp_path / "run").glob("*.pickle")
    file.write_bytes(file.read_bytes() + b"something else")
    with pytest.raises(ps.RequestError, match="does not match the hash in its name"):
        ps.load(tmp_path / "run", trust=True)


def test_the_workers_of_a_server_get_the_name_of_a_class_in_a_file(tmp_path: Path) -> None:
    from paramserver.training.settings.custom_code import name_for_remote_workers

    folder = Path(__file__).parent
    assert name_for_remote_workers(Line, folder) == ("test_train_call.py:Line", {})
    assert name_for_remote_workers(Line(2.0), folder.parent) == ("training/test_train_call.py:Line", {"slope": 2.0})
    changed = Line()
    changed.other = 1  # type: ignore[attr-defined]
    for model, message in ((changed, r"give the class and its options"), (type("Local", (Line,), {}), "file")):
        with pytest.raises(ps.ModelError, match=message):
            name_for_remote_workers(model, folder)
    with pytest.raises(ps.ModelError, match="not defined at the top level of a file"):
        name_for_remote_workers(Line, tmp_path)
    with pytest.raises(ps.DataError, match=r"cannot read data.source from this process: save the data in a file"):
        ps.train("linear_regression", (X, Y), server="127.0.0.1:1")


@pytest.mark.parametrize("answer", [bool, np.bool])
def test_progress_can_stop_the_run(answer: type[bool | np.bool]) -> None:
    seen: list[ps.Update] = []

    def watch(update: ps.Update) -> bool | np.bool:
        seen.append(update)
        return answer(update.step > 0)

    result = ps.train("linear_regression", (X, Y), workers=0, steps=10**8, batch_size=0, progress=watch)
    assert (result.status, result.reason) == ("stopped", "stopped by the function progress")
    assert 0 < result.steps < 10**8
    assert result.theta
    update = next(update for update in seen if update.step)
    assert (update.state, update.total_steps) == ("train", 10**8)
    assert update.epoch == pytest.approx(update.step, rel=0.1)
    assert update.loss is not None
    assert textwrap.shorten(repr(update), 200) == repr(update)
