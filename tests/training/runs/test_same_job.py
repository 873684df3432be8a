"""A call with the directory of an earlier run resumes it, returns its result, or names the settings that differ."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pandas as pd
import pytest

import paramserver as ps
from paramserver.server.partition.store import Store
from paramserver.training.directory.run_directory import RunDirectory
from paramserver.training.settings.digests import object_digest
from paramserver.wire.errors import RequestError, RunInUse
from tests.support.callbacks import Interrupted, interrupt
from tests.support.command_line import run_cli
from tests.support.processes.cluster import subprocess_env

X = np.random.default_rng(0).normal(size=(200, 3))
Y = X[:, 0] + X[:, 1] ** 2 > 1


def files_of(run: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in run.rglob("*") if file.is_file()}


class Counting:
    """A linear model that changes itself while it trains."""

    def __init__(self, scale: float = 1.0) -> None:
        self.scale, self.calls = scale, 0

    def init(self, _rng: Any, _batch: Any) -> dict[str, Any]:
        return {"w": np.zeros(3)}

    def loss_and_grad(self, params: Any, batch: Any) -> tuple[float, dict[str, Any]]:
        self.calls += 1
        error = self.scale * (batch.x @ params["w"] - batch.y)
        return float(np.mean(error**2)), {"w": 2 * self.scale * error @ batch.x / batch.n}


@pytest.mark.parametrize("workers", [0, 1])
def test_a_finished_run_returns_its_whole_result_and_changes_no_file(tmp_path: Path, workers: int) -> None:
    frame = pd.DataFrame({"a": X[:, 0], "b": np.where(X[:, 1] > 0, "up", "down"), "y": np.where(Y, "yes", "no")})
    given: dict[str, Any] = {"label": "y", "validation": 0.2, "test": 0.2, "epochs": 5, "run": tmp_path}
    first = ps.train("mlp", frame, workers=workers, **given)
    before = files_of(tmp_path)
    again = ps.train("mlp", frame.copy(), progress=interrupt, **given)
    assert files_of(tmp_path) == before
    assert again.summary() == first.summary()
    assert (again.history, again.validations, again.best) == (first.history, first.validations, first.best)
    assert again.data.summary() == first.data.summary()
    assert [span[:3] for span in again.timeline] == [span[:3] for span in first.timeline]
    np.testing.assert_array_equal(again.predict_proba(frame), first.predict_proba(frame))


@pytest.mark.long
@pytest.mark.parametrize(("first", "second"), [(0, 2), (1, 0)])
def test_more_epochs_continue_with_the_state_of_the_optimizer(tmp_path: Path, first: int, second: int) -> None:
    given: dict[str, Any] = {"optimizer": "adam", "batch_size": 50}
    expected = ps.train(Counting(), (X, Y), epochs=10, workers=0, **given)
    ps.train(Counting(), (X, Y), epochs=4, workers=first, run=tmp_path, **given)
    model = Counting()
    longer = ps.train(model, (X, Y), epochs=10, workers=second, run=tmp_path, **given)
    assert longer.theta_sha256 == expected.theta_sha256
    assert [point.loss for point in longer.history] == [point.loss for point in expected.history]
    # Six epochs of four steps on four shards. The final loss calls the model once more for each shard.
    gradients = sum(longer.gradient_counts.values()) if second else model.calls - 4
    assert gradients == 6 * 4 * 4


def test_a_longer_run_keeps_the_optimizer_that_was_chosen_for_its_first_length(tmp_path: Path) -> None:
    first = ps.train("logistic_regression", (X, Y), epochs=2, run=tmp_path)
    for epochs in (20, 30):
        longer = ps.train("logistic_regression", (X, Y), epochs=epochs, run=tmp_path)
        assert (longer.job.optimizer, longer.steps) == (first.job.optimizer, epochs * first.steps // 2)
        assert longer.history[: first.steps] == first.history


@pytest.mark.long
def test_a_stopped_run_is_unfinished(tmp_path: Path) -> None:
    given: dict[str, Any] = {"steps": 5000, "workers": 0, "shards": 1, "batch_size": 10}
    stopped = ps.train(Counting(), (X, Y), run=tmp_path, progress=lambda update: update.step > 0, **given)
    assert stopped.status == "stopped"
    model = Counting()
    again = ps.train(model, (X, Y), run=tmp_path, **given)
    # One call is for the final loss.
    assert model.calls == 5000 - stopped.steps + 1
    assert again.theta_sha256 == ps.train(Counting(), (X, Y), **given).theta_sha256


@pytest.mark.long
def test_an_object_that_training_has_changed_continues_its_run(tmp_path: Path) -> None:
    model = Counting()
    for steps in (3, 6, 9):
        ps.train(model, (X, Y), steps=steps, shards=1, workers=0, run=tmp_path)
    # Each call of `train` takes three steps, and computes a final loss.
    assert model.calls == 3 * (3 + 1)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"learning_rate": 0.5}, r"optimizer.learning_rate is 0\.5, not 0\.01"),
        ({"seed": 1, "batch_size": 8}, r"data.batch_size is 8, not 256; train.seed is 1, not 0"),
        ({"epochs": 2}, r"train.epochs is 2\.0, not 3\.0"),
        ({"data": (X, ~Y)}, "the data has changed"),
        ({"test": (X, Y)}, "data.test has changed"),
        ({"model": Counting(2.0)}, "the model has changed"),
        ({"model": "mlp"}, ".*the model has changed"),
    ],
)
def test_a_different_job_is_refused_with_the_differing_keys_and_the_run_is_kept(
    tmp_path: Path, change: Any, named: str
) -> None:
    given = {"model": Counting(), "data": (X, Y), "epochs": 3, "learning_rate": 0.01, "workers": 0, "run": tmp_path}
    ps.train(**given)
    before = files_of(tmp_path)
    with pytest.raises(ps.RequestError, match=f"has the run of another job: {named}"):
        ps.train(**given | change)
    assert files_of(tmp_path) == before


def test_a_shorter_length_in_another_unit_is_refused_and_the_result_is_kept(tmp_path: Path) -> None:
    first = ps.train("mlp", (X, Y), steps=50, run=tmp_path)
    with pytest.raises(ps.RequestError, match=r"epochs = 2 is shorter than train.steps = 50"):
        ps.train("mlp", (X, Y), epochs=2, run=tmp_path)
    assert ps.train("mlp", (X, Y), steps=50, run=tmp_path, progress=interrupt).theta_sha256 == first.theta_sha256


def test_a_changed_data_file_is_named(tmp_path: Path) -> None:
    np.savez(tmp_path / "rows.npz", x=X, y=Y)
    ps.train("mlp", "rows.npz", epochs=1, base=tmp_path, run=tmp_path / "run")
    np.savez(tmp_path / "rows.npz", x=X, y=~Y)
    with pytest.raises(ps.RequestError, match=r"another job: rows\.npz has changed"):
        ps.train("mlp", "rows.npz", epochs=1, base=tmp_path, run=tmp_path / "run")


@pytest.mark.long
def test_a_run_that_failed_before_training_can_be_corrected_in_the_same_directory(tmp_path: Path) -> None:
    with pytest.raises(ps.JobFailed):
        ps.train(Counting(float("nan")), (X, Y), epochs=1, workers=0, run=tmp_path)
    assert ps.train(Counting(), (X, Y), epochs=1, workers=0, run=tmp_path).status == "done"


@pytest.mark.long
def test_an_interrupted_run_continues_only_with_the_same_data(tmp_path: Path) -> None:
    with pytest.raises(Interrupted) as first:
        ps.train("mlp", (X, Y), steps=10**6, workers=0, run=tmp_path, progress=interrupt)
    with pytest.raises(ps.RequestError, match=r"data has changed.* use its settings and files again"):
        ps.train("mlp", (X[::-1], Y[::-1]), steps=10**6, workers=0, run=tmp_path)
    assert not (tmp_path / "data").exists()
    resumed = ps.train(
        "mlp", (X, Y), steps=10**6, workers=0, run=tmp_path, progress=lambda update: update.step > first.value.args[0]
    )
    assert resumed.theta_sha256 == ps.train("mlp", (X, Y), steps=resumed.steps, workers=0).theta_sha256


@pytest.mark.exhaustive
@pytest.mark.parametrize("how", [{"workers": 0}, {"workers": 1, "servers": 2}])
def test_an_unfinished_run_gives_the_model_so_far(tmp_path: Path, how: Any, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(Interrupted):
        ps.train("mlp", (X, Y), steps=10**6, run=tmp_path, progress=interrupt, **how)
    loaded = ps.load(tmp_path)
    steps = int(caplog.messages[-1].partition("is not finished: this is its model after step ")[2].split()[0])
    expected = ps.train("mlp", (X, Y), steps=steps, workers=0)
    np.testing.assert_array_equal(loaded.predict_proba(X), expected.predict_proba(X))


@pytest.mark.long
def test_a_signal_during_an_update_waits_for_its_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    given: dict[str, Any] = {"steps": 40, "workers": 0, "optimizer": "adam"}
    expected, apply = ps.train(Counting(), (X, Y), **given), Store.apply

    def terminated(store: Store, version: int, *others: Any) -> Any:
        if version == 20:
            os.kill(os.getpid(), signal.SIGTERM)
        return apply(store, version, *others)

    with monkeypatch.context() as patch, pytest.raises(SystemExit, match="143"):  # noqa: PT012
        patch.setattr(Store, "apply", terminated)
        ps.train(Counting(), (X, Y), run=tmp_path, **given)
    model = Counting()
    assert ps.train(model, (X, Y), run=tmp_path, **given).theta_sha256 == expected.theta_sha256
    # The remaining steps and the final loss, on four shards.
    assert model.calls == (20 + 1) * 4


@pytest.mark.long
def test_a_moved_run_uses_its_own_files_even_if_another_run_has_taken_its_place(tmp_path: Path) -> None:
    given: dict[str, Any] = {"steps": 10**6, "workers": 0, "run": tmp_path / "first", "progress": interrupt}
    with pytest.raises(Interrupted) as first:
        ps.train(Counting(), (X, Y), **given)
    (tmp_path / "first").rename(tmp_path / "moved")
    with pytest.raises(Interrupted):
        ps.train(Counting(2.0), (X, ~Y), **given)
    assert ps.load(tmp_path / "moved", trust=True).model.scale == 1.0
    resumed = ps.train(
        Counting(),
        (X, Y),
        steps=10**6,
        workers=0,
        run=tmp_path / "moved",
        progress=lambda update: update.step > first.value.args[0],
    )
    assert resumed.theta_sha256 == ps.train(Counting(), (X, Y), steps=resumed.steps, workers=0).theta_sha256


@pytest.mark.long
def test_a_continued_run_names_the_step_of_its_snapshot(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for steps in (7, 20):
        ps.train(Counting(), (X, Y), steps=steps, workers=0, run=tmp_path)
    assert f"continuing the run in {tmp_path} at step 7" in caplog.messages


def test_a_run_is_trained_by_one_process_at_a_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paramserver.training.directory.run_directory.LOCK_TIMEOUT_S", 0.0)
    with RunDirectory(tmp_path), pytest.raises(RunInUse, match="another process is training the run"):
        ps.train("mlp", (X, Y), run=tmp_path)


def test_a_private_run_without_its_snapshots_does_not_draw_new_noise(tmp_path: Path) -> None:
    given: dict[str, Any] = {
        "privacy": {"noise": 1.0, "clip": 1.0, "delta": 1e-5, "classes": [0, 1]},
        "workers": 0,
        "run": tmp_path,
    }
    first = ps.train("logistic_regression", (X, Y), steps=5, **given)
    assert ps.train("logistic_regression", (X, Y), steps=10, **given).privacy.epsilon > first.privacy.epsilon
    for file in tmp_path.glob("state/*.safetensors"):
        file.unlink()
    with pytest.raises(ps.RequestError, match="is missing"):
        ps.train("logistic_regression", (X, Y), steps=15, **given)
    next(tmp_path.glob("state/newest-*")).unlink()
    with pytest.raises(ps.RequestError, match=r"the private run .* cannot continue"):
        ps.train("logistic_regression", (X, Y), steps=15, **given)


@pytest.mark.long
def test_without_a_directory_the_command_continues_its_unfinished_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    for name, seed in (("job", 0), ("other", 1)):
        text = f'task.use = "mlp"\ndata.source = "builtin:linear"\ntrain = {{ steps = 2000, seed = {seed} }}\n'
        Path(f"{name}.toml").write_text(text)
        with pytest.raises(Interrupted):
            ps.train(
                ps.Job.from_toml(f"{name}.toml"), workers=0, run=f"runs/2026010{seed}-000000-mlp", progress=interrupt
            )
    found = []
    for _ in range(2):
        assert run_cli("train", "job.toml", "--workers", "0", "--json") == 0
        found.append(json.loads(capsys.readouterr().out))
    assert found[0]["run"] == "runs/20260100-000000-mlp"
    assert len([*Path("runs").iterdir()]) == 3
    assert found[0]["theta_sha256"] == found[1]["theta_sha256"]


PROGRAM = """
import dataclasses, enum, functools, threading, numpy as np
from paramserver.training.settings.digests import object_digest

DELTA = 1.0
UNUSED = 1

class Kind(enum.Enum):
    A = 1

@functools.cache
def penalty(w):
    return w * 2

@dataclasses.dataclass
class Model:
    width: int = 3
    def __post_init__(self):
        self.words, self.lock, self.random, self.me = {"a", "b", "c"}, threading.Lock(), np.random.default_rng(), self
    @property
    def kind(self):
        return Kind.A
    def loss(self, w):
        '''The loss.'''
        return DELTA + penalty(w) + sum(x in {"u", "v", "w"} for x in self.words)  # a comment

print(object_digest(Model()))
"""


@pytest.mark.long
def test_a_digest_is_the_same_in_every_process_until_the_model_computes_something_else() -> None:
    def digest(old: str = "", new: str = "") -> str:
        program = PROGRAM.replace(old, new, 1)
        return subprocess.check_output([sys.executable, "-c", program], env=subprocess_env(), text=True)

    same = digest()
    assert digest("UNUSED = 1", "\n\nUNUSED = 2") == digest("'''The loss.'''", "'''Another text.'''") == same
    edits = ("DELTA = 1.0", "DELTA = 2.0"), ("w * 2", "w * 3"), ("Model())", "Model(4))")
    assert len({same, *(digest(*edit) for edit in edits)}) == 1 + len(edits)


@pytest.mark.parametrize(
    "body",
    [
        "import settings_of_model; return settings_of_model.K",
        "from settings_of_model import K; return K",
        "return getattr(module, 'K')",
        "return default.K",
    ],
)
def test_a_digest_covers_constants_in_user_modules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, body: str) -> None:
    (tmp_path / "settings_of_model.py").write_text("K, EPOCHS = 1, 5")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "settings_of_model", raising=False)
    module = import_module("settings_of_model")
    names = {"module": module, "given": module if "default" in body else None}
    exec(f"def loss(default=given): {body}", names)
    before = object_digest(names["loss"])
    if "default" not in body:
        module.EPOCHS = 10
        assert object_digest(names["loss"]) == before
    module.K = 2
    assert object_digest(names["loss"]) != before


def test_the_digest_of_an_array_depends_on_its_values_and_not_on_its_memory_layout() -> None:
    assert object_digest(X) == object_digest(np.asfortranarray(X)) != object_digest(X[::-1])


def nested(value: Any, depth: int = 2000) -> Any:
    for _ in range(depth):
        value = SimpleNamespace(inner=[{"key": value}])
    return value


def test_a_deeply_nested_model_continues_only_its_own_run(tmp_path: Path) -> None:
    def train(innermost: int) -> ps.Result:
        model: Any = Counting()
        model.tree = nested(innermost)
        return ps.train(model, (X, Y), steps=2, workers=0, run=tmp_path)

    assert train(1).summary() == train(1).summary()
    with pytest.raises(RequestError, match="the model has changed"):
        train(2)


class Endless:
    def __reduce__(self) -> tuple[Any, ...]:
        return Endless, (Endless(),)


def test_an_object_without_an_end_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paramserver.training.settings.digests.MAX_DEPTH", 100)
    with pytest.raises(RequestError, match=r"Endless.* more than 100 levels.* run=False"):
        object_digest(Endless())


def test_a_refusal_names_another_python_version_instead_of_a_changed_model(tmp_path: Path) -> None:
    def train(scale: float, rows: int = 200) -> None:
        ps.train(Counting(scale), (X[:rows], Y[:rows]), steps=2, workers=0, run=tmp_path)

    train(1.0)
    origin = json.loads((tmp_path / "origin.json").read_text())
    origin["identity"]["python"] = "3.9"
    (tmp_path / "origin.json").write_text(json.dumps(origin))
    # Equal digests need no explanation. Another scale stands in for other bytecode.
    train(1.0)
    with pytest.raises(
        RequestError, match=r"the model cannot be compared.* from 3\.9 to 3\..* use Python 3\.9"
    ) as info:
        train(2.0)
    assert "another job" not in str(info.value)
    with pytest.raises(RequestError, match=r"another job: .*the data has changed.*the model cannot be compared"):
        train(2.0, rows=199)
