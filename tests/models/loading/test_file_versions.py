"""A job names the versions of its files. Other versions, and modules that were edited since, are refused by name."""

from __future__ import annotations

import importlib
import os
import py_compile
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from paramserver.models.loading.access import Access
from paramserver.models.loading.file_versions import (
    MAX_FULL_HASH_BYTES,
    check_code,
    check_data,
    check_source,
    with_versions,
)
from paramserver.models.loading.imported_files import sources_of
from paramserver.models.loading.user_code import load_object
from paramserver.wire.errors import DataError, ModelError
from paramserver.wire.job.schema import Job
from tests.support.jobs import make_job


@pytest.fixture(autouse=True)
def _clean_imports(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    monkeypatch.setattr(sys, "path", sys.path.copy())
    yield
    for name, module in [*sys.modules.items()]:
        if str(getattr(module, "__file__", "")).startswith(str(tmp_path)):
            del sys.modules[name]


def write(folder: Path, **files: str) -> None:
    for name, text in files.items():
        path = folder / f"{name.replace('__', '/')}.py"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def test_the_files_that_a_program_imports_are_found_without_running_it(tmp_path: Path) -> None:
    write(
        tmp_path,
        net="import numpy, json\nfrom parts_a import a\ndef late():\n    import parts_b.deep.core\nraise SystemExit",
        parts_a="from parts_b import *\nimport missing_module",
        parts_b__init="",
        parts_b__deep__core="from . import side\nfrom ..top import value\n",
        parts_b__deep__side="import parts_a",
        parts_b__top="value = 1",
        unused="",
    )
    (tmp_path / "parts_b/init.py").rename(tmp_path / "parts_b/__init__.py")
    found = sources_of("net.py", tmp_path)
    assert sorted(found) == [
        "net.py",
        "parts_a.py",
        "parts_b/__init__.py",
        "parts_b/deep/core.py",
        "parts_b/deep/side.py",
        "parts_b/top.py",
    ]
    assert all(source.file.is_file() for source in found.values())
    assert sorted(sources_of("parts_b.top", tmp_path)) == ["parts_b/__init__.py", "parts_b/top.py"]
    assert (
        sources_of("json", tmp_path) == sources_of("numpy.linalg", tmp_path) == sources_of("missing.py", tmp_path) == {}
    )


def edit(path: Path) -> None:
    """Replace 1 with 2, so that only the content tells the versions apart."""
    before = path.stat()
    path.write_text(path.read_text().replace("1", "2"))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def value_of(name: str, folder: Path) -> object:
    return load_object(name, Access.unrestricted(folder), ModelError)


def test_an_edited_file_is_loaded_again(tmp_path: Path) -> None:
    write(tmp_path, edited="from helper_of_edited import PART\nVALUE = 10 + PART", helper_of_edited="PART = 1")
    assert value_of("edited.py:VALUE", tmp_path) == 11
    edit(tmp_path / "edited.py")
    assert value_of("edited.py:VALUE", tmp_path) == 21


@pytest.mark.parametrize(("name", "file"), [("edited.py", "part"), ("edited", "part"), ("edited", "edited")])
def test_an_edited_module_is_refused(tmp_path: Path, name: str, file: str) -> None:
    write(tmp_path, edited="from part import PART\nVALUE = 10 + PART", part="PART = 1")
    assert value_of(f"{name}:VALUE", tmp_path) == 11
    edit(tmp_path / f"{file}.py")
    with pytest.raises(ModelError, match=rf"{file}\.py was edited after .*: restart Python"):
        value_of(f"{name}:VALUE", tmp_path)


def test_stale_bytecode_is_not_used(tmp_path: Path) -> None:
    write(tmp_path, edited="from part import PART", part="PART = 1")
    py_compile.compile(str(tmp_path / "part.py"), invalidation_mode=py_compile.PycInvalidationMode.TIMESTAMP)
    edit(tmp_path / "part.py")
    assert value_of("edited.py:PART", tmp_path) == 2


def test_an_unchanged_file_runs_only_once(tmp_path: Path) -> None:
    write(tmp_path, one="from shared_by_both import made\n", two="from shared_by_both import made\n")
    write(tmp_path, shared_by_both="made = object()")
    assert load_object("one.py:made", Access.unrestricted(tmp_path), ModelError) is load_object(
        "two.py:made", Access.unrestricted(tmp_path), ModelError
    )


def test_a_module_imported_by_the_program_keeps_its_state_unless_it_was_edited(tmp_path: Path) -> None:
    write(tmp_path, has_state="VALUE = 1")
    os.utime(tmp_path / "has_state.py", (1, 1))
    write(tmp_path, uses_state="import has_state\ndef value(): return has_state.VALUE")
    sys.path.append(str(tmp_path))
    importlib.import_module("has_state").VALUE = 5
    assert load_object("uses_state.py:value", Access.unrestricted(tmp_path), ModelError)() == 5


@pytest.mark.parametrize("has_bytecode", [True, False])
def test_an_edit_after_the_program_has_imported_a_module_does_not_go_unnoticed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, has_bytecode: bool
) -> None:
    monkeypatch.setattr(sys, "dont_write_bytecode", not has_bytecode)
    write(tmp_path, imported_before="VALUE = 1")
    sys.path.append(str(tmp_path))
    module = importlib.import_module("imported_before")
    write(tmp_path, imported_before="VALUE = 22")
    later = (tmp_path / "imported_before.py").stat().st_mtime + 5
    os.utime(tmp_path / "imported_before.py", (later, later))
    if has_bytecode:
        with pytest.raises(ModelError, match="was edited after"):
            value_of("imported_before:VALUE", tmp_path)
        assert value_of("imported_before.py:VALUE", tmp_path) == 22
    else:
        assert value_of("imported_before:VALUE", tmp_path) == module.VALUE
        assert "if that was after its import, restart Python" in caplog.text


def job_in(folder: Path) -> Job:
    (folder / "train.csv").write_text("x,y\n1,2\n3,4\n")
    write(folder, model="import part_of_model\nclass Model: ...", part_of_model="")
    return with_versions(
        make_job(task={"use": "model.py:Model"}, data={"source": "train.csv"}), Access.unrestricted(folder)
    )


def test_a_worker_refuses_another_version_and_names_the_file(tmp_path: Path) -> None:
    job = job_in(tmp_path)
    assert sorted(job.versions) == ["model.py", "model.py > part_of_model.py", "train.csv"]
    assert with_versions(job, Access.unrestricted(tmp_path)) == job
    check_code(job, "model.py:Model", Access.unrestricted(tmp_path))
    version = check_source(job, Access.unrestricted(tmp_path), "")
    assert check_source(job, Access.unrestricted(tmp_path), version) == version
    write(tmp_path, part_of_model="# edited")
    with pytest.raises(
        ModelError, match=r"^model\.py > part_of_model\.py is not the file .*: /.*/part_of_model\.py was"
    ):
        check_code(job, "model.py:Model", Access.unrestricted(tmp_path))
    (tmp_path / "train.csv").write_text("x,y\n1,2\n3,5\n")
    with pytest.raises(DataError, match=r"^train\.csv is not the data that was submitted"):
        check_data(job, "train.csv", Access.unrestricted(tmp_path))
    changed = [
        name
        for name, version in with_versions(job, Access.unrestricted(tmp_path)).versions.items()
        if job.versions[name] != version
    ]
    assert changed == ["model.py > part_of_model.py", "train.csv"]


def test_files_may_import_different_modules_of_the_same_name(tmp_path: Path) -> None:
    write(tmp_path, models__net="import data\nclass Net: ...", models__data="", data="def load(): ...")
    job = with_versions(
        make_job(task={"use": "models/net.py:Net"}, data={"source": "data.py:load"}), Access.unrestricted(tmp_path)
    )
    assert sorted(job.versions) == ["data.py", "models/net.py", "models/net.py > data.py"]
    check_code(job, "models/net.py:Net", Access.unrestricted(tmp_path))
    check_data(job, "data.py:load", Access.unrestricted(tmp_path))


def test_data_that_only_workers_have_are_compared_between_workers(tmp_path: Path) -> None:
    job = make_job(data={"source": "train.csv"})
    assert with_versions(job, Access.unrestricted(tmp_path)) == job, "the client has no such file"
    (tmp_path / "train.csv").write_text("x,y\n1,2\n3,4\n")
    version = check_source(job, Access.unrestricted(tmp_path), "")
    (tmp_path / "train.csv").write_text("x,y\n1,2\n3,5\n")
    with pytest.raises(DataError, match=r"^train\.csv differs from the data of the other workers"):
        check_source(job, Access.unrestricted(tmp_path), version)


def test_every_site_may_have_different_data(tmp_path: Path) -> None:
    job = job_in(tmp_path)
    job = with_versions(
        job.model_copy(update={"data": job.data.model_copy(update={"sites": 2})}), Access.unrestricted(tmp_path)
    )
    assert sorted(job.versions) == ["model.py", "model.py > part_of_model.py"]
    assert check_source(job, Access.unrestricted(tmp_path), "another") == ""


def test_sites_read_their_data_with_the_same_code(tmp_path: Path) -> None:
    write(tmp_path, reader="def load(): ...")
    job = with_versions(make_job(data={"source": "reader.py:load", "sites": 2}), Access.unrestricted(tmp_path))
    assert check_source(job, Access.unrestricted(tmp_path), "another") == ""
    write(tmp_path, reader="def load(): return 1")
    with pytest.raises(ModelError, match=r"^reader\.py is not the file that was submitted"):
        check_source(job, Access.unrestricted(tmp_path), "another")


def test_a_large_file_is_compared_by_its_size_and_samples(tmp_path: Path) -> None:
    def version() -> str:
        return with_versions(make_job(data={"source": "large.npy"}), Access.unrestricted(tmp_path)).versions[
            "large.npy"
        ]

    content = bytearray(4 * MAX_FULL_HASH_BYTES)
    (tmp_path / "large.npy").write_bytes(content)
    found = {version()}
    for place in (0, -1):
        content[place] = 1
        (tmp_path / "large.npy").write_bytes(content)
        found.add(version())
    (tmp_path / "large.npy").write_bytes(content + b"\0")
    found.add(version())
    assert len(found) == 4


def test_the_parts_of_a_table_count_as_one_file(tmp_path: Path) -> None:
    for part in range(2):
        (tmp_path / "table").mkdir(exist_ok=True)
        (tmp_path / f"table/part-{part}.csv").write_text(f"x,y\n{part},1\n")
    folder = with_versions(make_job(data={"source": "table"}), Access.unrestricted(tmp_path)).versions
    pattern = with_versions(make_job(data={"source": "table/*.csv"}), Access.unrestricted(tmp_path)).versions
    assert [*folder.values()] == [*pattern.values()]
    (tmp_path / "table/part-1.csv").write_text("x,y\n2,1\n")
    assert with_versions(make_job(data={"source": "table"}), Access.unrestricted(tmp_path)).versions != folder
