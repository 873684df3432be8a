"""A model's code runs only with `base`, `model` or `trust`, and is found relative to the project."""

from __future__ import annotations

import json
import py_compile
import runpy
import shutil
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.cli import main
from paramserver.wire.security.keys import KEY_VARIABLE, new_key
from tests.support.projects import write

#: Loading this file, or an object of its class, leaves a file in the working directory.
MODEL = """
import numpy as np

open("ran", "w").close()

class Line:
    def __init__(self, factor=1.0):
        self.factor = factor
    def __setstate__(self, state):
        open("ran", "w").close()
        vars(self).update(state)
    def init(self, rng, batch):
        return {"w": np.zeros(batch.x.shape[1], batch.x.dtype)}
    def loss_and_grad(self, params, batch):
        error = self.predict(params, batch) - batch.y
        return np.mean(error**2) / 2, {"w": self.factor * batch.x.T @ error / batch.n}
    def predict(self, params, batch):
        return self.factor * batch.x @ params["w"]
"""
SCRIPT = """
import paramserver as ps
from line import Line

changed = Line()
changed.factor, changed.note = 2.0, "no option gives this"
settings = dict(steps=100, workers=0, shards=1, optimizer="sgd", learning_rate=0.3)
ps.train("line.py:Line", "rows.csv", options={"factor": 2.0}, run="runs/named", **settings).save("saved/named")
ps.train(Line, "rows.csv", options={"factor": 2.0}, run="runs/class", **settings).save("saved/class")
ps.train(Line(2.0), "rows.csv", run="runs/object", **settings).save("saved/object")
ps.train(changed, "rows.csv", run="runs/changed", **settings).save("saved/changed")
"""
ROWS = "a,b,y\n1,0,0.5\n0,1,1.5\n1,1,2\n"
#: The exact solution for the rows, as predictions of `np.eye(2)`.
EXPECTED = pytest.approx([0.5, 1.5], abs=1e-4)

NAMED = [f"{parent}/{kind}" for parent in ("runs", "saved") for kind in ("named", "class", "object")]
PICKLED = [f"{parent}/{kind}" for parent in ("runs", "saved") for kind in ("class", "object", "changed")]


class Doubled:
    def predict(self, params: Any, batch: Any) -> Any:
        return 2 * batch.x @ params["w"]


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A project with models, which is no longer where it was trained."""
    folder = tmp_path_factory.mktemp("first")
    write(folder, {"line.py": MODEL, "train.py": SCRIPT, "rows.csv": ROWS})
    subprocess.run([sys.executable, "train.py"], cwd=folder, check=True)
    (folder / "ran").unlink()
    return folder.rename(folder.with_name(f"{folder.name}-renamed"))


@pytest.fixture
def project(trained: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A copy of the project as the working directory, and another key."""
    monkeypatch.chdir(shutil.copytree(trained, tmp_path / "project"))
    monkeypatch.setenv(KEY_VARIABLE, new_key())
    return Path.cwd()


def command(*words: str) -> int:
    with pytest.raises(SystemExit) as ended:
        main([*words])
    return int(ended.value.code or 0)


@pytest.mark.parametrize("folder", sorted({*NAMED, *PICKLED}))
def test_no_code_runs_without_permission(project: Path, folder: str) -> None:
    with pytest.raises(ps.RequestError, match="model=Line") as refusal:
        ps.load(folder)
    assert ("--base" in str(refusal.value), "--trust" in str(refusal.value)) == (folder in NAMED, folder in PICKLED)
    assert command("predict", folder, "rows.csv") == command("evaluate", folder, "rows.csv") == 2
    assert ps.load(folder, Doubled()).predict(np.eye(2)) == EXPECTED
    with pytest.raises(ps.RequestError):
        ps.train("linear_regression", "rows.csv", start=folder, steps=1, workers=0)
    assert not (project / "ran").exists()


@pytest.mark.parametrize("folder", NAMED)
def test_base_finds_the_code_and_runs_no_pickle(project: Path, folder: str, capsys: pytest.CaptureFixture[str]) -> None:
    moved = Path(shutil.move(folder, project.parent / "elsewhere"))
    for file in moved.glob("*.pickle"):
        file.unlink()
    assert ps.load(moved, base=".").predict(np.eye(2)) == EXPECTED
    assert command("predict", str(moved), "rows.csv", "--base", ".") == 0
    assert [*map(float, capsys.readouterr().out.split())] == pytest.approx([0.5, 1.5, 2], abs=1e-4)
    with pytest.raises(ps.ModelError, match=r"(?s)no such file: .*saved.line\.py.*--base"):
        ps.load(moved, base="saved")


@pytest.mark.parametrize("folder", sorted({*NAMED, *PICKLED}))
def test_trust_finds_the_code_after_the_project_has_moved(
    project: Path, folder: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(project.parent)
    if folder in PICKLED:
        (project / "line.py").unlink()
    assert ps.load(project / folder, trust=True).predict(np.eye(2)) == EXPECTED


def test_a_class_whose_arguments_are_not_saved_gives_a_warning(project: Path, caplog: pytest.LogCaptureFixture) -> None:
    line = runpy.run_path(str(project / "line.py"))["Line"]
    assert ps.load("saved/object", line).predict(np.eye(2)) == EXPECTED
    assert not caplog.text
    ps.load("saved/changed", line)
    assert "Line gets its defaults" in caplog.text
    ps.load("saved/named", line())
    assert "this Line has factor=1.0, but the trained one had 2.0" in caplog.text


def test_trust_uses_the_project_if_the_pickle_was_deleted(project: Path) -> None:
    (file,) = project.glob("saved/object/*.pickle")
    file.unlink()
    assert ps.load("saved/object", trust=True).predict(np.eye(2)) == EXPECTED


def test_a_variable_that_the_training_script_has_set_gives_a_warning(
    project: Path, caplog: pytest.LogCaptureFixture
) -> None:
    model = MODEL.replace("self.factor * batch.x @", "SCALE * batch.x @") + "SCALE = 1.0\n"
    main = "    SCALE = 0.5\n    __import__('paramserver').train(Line, 'rows.csv', steps=1, shards=1).save('own')\n"
    write(project, {"own.py": f"{model}if __name__ == '__main__':\n{main}"})
    subprocess.run([sys.executable, "own.py"], check=True)
    ps.load("own", type(ps.load("own", base=".").model))
    assert caplog.text.count("the variable SCALE had another value during the training") == 2


def test_base_does_not_guess_an_object_that_its_options_do_not_create(project: Path) -> None:
    with pytest.raises(ps.RequestError, match="cannot be rebuilt from a file"):
        ps.load("saved/changed", base=".")
    assert not (project / "ran").exists()


@pytest.mark.parametrize(
    "name",
    [
        "saved/named/theirs.py:Line",
        "saved.named.theirs:Line",
        "saved.named.compiled:Line",
        "saved/named/link.py:Line",
        "os:system",
        "../up.py:Line",
    ],
)
def test_base_permits_only_the_users_own_code(project: Path, name: str) -> None:
    write(project, {"saved/named/theirs.py": MODEL, "../up.py": MODEL})
    py_compile.compile("line.py", "saved/named/compiled.pyc")
    (project / "saved/named/link.py").symlink_to(project / "line.py")
    options = {"command": "touch ran"} if name == "os:system" else {}
    (project / "saved/named/code.json").write_text(json.dumps({"name": name, "options": options}))
    with pytest.raises(ps.ModelError, match=r"came with it|may not"):
        ps.load("saved/named", base=".")
    assert not (project / "ran").exists()


@pytest.mark.parametrize("folder", ["runs/object", "saved/object"])
def test_a_pickle_of_another_python_is_refused_with_the_other_ways(project: Path, folder: str) -> None:
    (file,) = (project / folder).glob("*.pickle")
    file.write_bytes(b"cpython 3.10\n" + file.read_bytes().partition(b"\n")[2])
    with pytest.raises(ps.ModelError, match=r"pickled by cpython 3\.10, and this is .*--base DIR.*model=Line"):
        ps.load(folder, trust=True)
    assert not (project / "ran").exists()
    assert ps.load(folder, base=".", trust=True).predict(np.eye(2)) == EXPECTED


@pytest.mark.parametrize("folder", ["runs/named", "saved/named", "saved/class"])
def test_edited_code_gives_a_warning(project: Path, folder: str, caplog: pytest.LogCaptureFixture) -> None:
    ps.load(folder, base=".")
    assert "edited" not in caplog.text
    write(project, {"line.py": MODEL + "# edited"})
    ps.load(folder, base=".")
    assert "line.py has been edited since" in caplog.text


@pytest.mark.usefixtures("project")
def test_a_loaded_model_can_be_saved_again() -> None:
    for folder in ("runs/named", "runs/object"):
        ps.load(folder, base=".").save("again")
        assert ps.load("again", base=".").predict(np.eye(2)) == EXPECTED


@pytest.mark.usefixtures("project")
def test_a_model_that_cannot_be_pickled_is_saved_without_its_code(caplog: pytest.LogCaptureFixture) -> None:
    model = ps.load("saved/object", trust=True)
    vars(model.model)["lock"] = threading.Lock()
    model.save("again")
    assert "only its parameters are saved" in caplog.text
    assert ps.load("again", Doubled).predict(np.eye(2)) == EXPECTED
