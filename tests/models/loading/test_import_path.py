"""Loaded code can import its sibling modules at any time, and hides no module of a library or another project."""

from __future__ import annotations

import py_compile
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from paramserver.models.loading.access import Access, Trust
from paramserver.models.loading.import_path import program_path
from paramserver.models.loading.user_code import load_object
from paramserver.wire.errors import ModelError

LAZY = """
import importlib

def statement():
    from parts.layer import value
    return value()

def call():
    return importlib.import_module("parts.layer").value()
"""


@pytest.fixture(autouse=True)
def _forget_modules() -> Iterator[None]:
    yield
    for name in ("lazy", "parts", "parts.layer", "constant"):
        sys.modules.pop(name, None)


def write_project(folder: Path, value: int) -> None:
    """Write a module that imports from a package without `__init__.py`, which imports a module in turn."""
    (folder / "parts").mkdir(parents=True, exist_ok=True)
    (folder / "lazy.py").write_text(LAZY)
    (folder / "parts/layer.py").write_text("def value():\n    import constant\n    return constant.VALUE\n")
    (folder / "constant.py").write_text(f"VALUE = {value}\n")


def load(name: str, base: Path) -> Any:
    return load_object(name, Access(base, Trust.BASE), ModelError)


@pytest.mark.parametrize("name", ["lazy.py:statement", "lazy:statement", "lazy.py:call"])
def test_a_method_can_import_sibling_modules_later(tmp_path: Path, name: str) -> None:
    write_project(tmp_path, 1)
    before = sys.path.copy()
    function = load(name, tmp_path)
    assert sys.path == [*before, str(tmp_path)]
    assert function() == 1


def test_a_module_is_refused_if_code_from_another_folder_may_still_import_its_namesake(tmp_path: Path) -> None:
    write_project(tmp_path / "a", 1)
    write_project(tmp_path / "b", 2)
    first = load("a/lazy.py:statement", tmp_path)
    with pytest.raises(ModelError, match=r"b.parts.layer\.py cannot be imported, .* uses .*a.parts.layer\.py as"):
        load("b/lazy.py:statement", tmp_path)
    assert first() == 1


def write_files(folder: Path, **files: str) -> None:
    folder.mkdir(exist_ok=True)
    for name, text in files.items():
        (folder / f"{name}.py").write_text(text)


COMPUTED = "def value(name):\n    return __import__(name).VALUE\n"


def test_refused_code_does_not_reach_the_path(tmp_path: Path) -> None:
    write_project(tmp_path, 1)
    before = sys.path.copy()
    for name, trust in (("lazy:call", Trust.NO_CODE), ("lazy.py:missing", Trust.BASE), ("os:system", Trust.BASE)):
        with pytest.raises(ModelError):
            load_object(name, Access(tmp_path, trust), ModelError)
    assert sys.path == before


@pytest.mark.parametrize("name", ["colorsys", "winreg", "cloudpickle", "google"])
def test_a_project_hides_no_library(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    write_files(tmp_path, lazy=COMPUTED, **{name: "VALUE = 1"})
    value = load("lazy.py:value", tmp_path)
    monkeypatch.delitem(sys.modules, name, raising=False)
    with pytest.raises((AttributeError, ModuleNotFoundError)):
        value(name)


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_an_unused_namesake_in_another_project_is_not_imported(tmp_path: Path, order: str) -> None:
    write_project(tmp_path / "a", 1)
    write_files(tmp_path / "b", lazy="def statement(): ...", constant="VALUE = 2")
    functions = {project: load("lazy.py:statement", tmp_path / project) for project in order}
    assert functions["a"]() == 1


def test_another_project_does_not_supply_a_missing_module(tmp_path: Path) -> None:
    write_files(tmp_path / "a", lazy=COMPUTED, constant="VALUE = 1")
    write_files(tmp_path / "b", lazy="def value():\n    import constant")
    load("lazy.py:value", tmp_path / "a")
    with pytest.raises(ModelError, match="belongs to another project"):
        load("lazy.py:value", tmp_path / "b")


def test_a_compiled_module_beside_a_file_belongs_to_its_project(tmp_path: Path) -> None:
    write_project(tmp_path / "models", 1)
    source = tmp_path / "models/constant.py"
    py_compile.compile(str(source), str(source.with_suffix(".pyc")))
    source.unlink()
    load("models/lazy.py:statement", tmp_path)
    assert load("models/lazy.py:statement", tmp_path)() == 1


def test_a_file_may_put_the_folder_of_another_on_the_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", sys.path.copy())
    models = tmp_path / "models"
    write_files(models, lazy=COMPUTED, constant="VALUE = 1")
    rows = f"import sys\nsys.path.insert(0, {str(models)!r})\nimport constant\ndef value(): return constant.VALUE"
    write_files(tmp_path / "data", rows=rows)
    load("models/lazy.py:value", tmp_path)
    assert load("data/rows.py:value", tmp_path)() == 1


def test_a_folder_that_the_program_adds_too_stays_on_its_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_project(tmp_path, 1)
    before = sys.path.copy()
    monkeypatch.setattr(sys, "path", sys.path.copy())
    load("lazy.py:statement", tmp_path)
    sys.path.insert(0, str(tmp_path))
    assert program_path() == [str(tmp_path), *before]


def test_a_computed_name_that_two_projects_have_is_refused(tmp_path: Path) -> None:
    for project in "ab":
        write_files(tmp_path / project, lazy=COMPUTED, constant=f"VALUE = {project!r}")
        value = load("lazy.py:value", tmp_path / project)
    with pytest.raises(ImportError, match="are both named 'constant'"):
        value("constant")


def test_a_module_that_another_project_hides_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for project in "ab":
        write_files(tmp_path / project, lazy=COMPUTED, constant=f"VALUE = {project!r}")
        load("lazy.py:value", tmp_path / project)("constant")
    assert f"gives {tmp_path / 'a/constant.py'}, and not {tmp_path / 'b/constant.py'}" in caplog.text


def test_a_package_outside_the_base_does_not_run_in_place_of_its_namesake(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for folder in ("base", "program"):
        (tmp_path / folder).mkdir()
        write_files(tmp_path / folder / "my-parts", __init__="raise RuntimeError", net="def value(): ...")
    monkeypatch.syspath_prepend(tmp_path / "program")
    with pytest.raises(ModelError, match="may not import"):
        load("my-parts.net:value", tmp_path / "base")


SAVE = """
import numpy as np
import paramserver as ps

class Line:
    def init(self, rng, batch):
        return {"w": np.zeros(1)}

    def loss_and_grad(self, params, batch):
        return 0.0, {"w": np.ones(1, batch.x.dtype)}

    def predict(self, params, batch):
        import neighbour
        return np.full(batch.n, neighbour.VALUE)

ps.train(Line(), (np.eye(4), np.arange(4.0)), steps=1, workers=0).save("model")
"""

USE = """
import numpy as np
import paramserver as ps

model = ps.load("model", trust=True)
import config
print(config.PROJECT, model.predict(np.eye(4))[0])
"""


@pytest.mark.long
def test_a_saved_model_finds_its_modules_and_does_not_hide_those_of_the_program_that_loads_it(tmp_path: Path) -> None:
    for project, script in (("a", SAVE), ("b", USE)):
        (tmp_path / project).mkdir()
        (tmp_path / project / "config.py").write_text(f"PROJECT = {project!r}\n")
        (tmp_path / project / "main.py").write_text(script)
    (tmp_path / "a/neighbour.py").write_text("VALUE = 7.0\n")
    (tmp_path / "b/neighbour.py").write_text("VALUE = 8.0\n")
    subprocess.run([sys.executable, "a/main.py"], cwd=tmp_path, check=True)
    assert subprocess.check_output([sys.executable, "b/main.py"], cwd=tmp_path, text=True).split() == ["b", "7.0"]
