"""`server/`, `worker/` and `client/` become subpackages, both in an editable install and in the archives."""

from __future__ import annotations

import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from unittest.mock import Mock

import pytest
from hatchling.builders.sdist import SdistBuilder
from hatchling.builders.wheel import WheelBuilder

from tests.package import SUBPACKAGES, copy_sources, differences


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    copy_sources(tmp_path / "clone")
    return tmp_path / "clone"


def build_wheel(project: Path, version: str = "standard") -> Path:
    (wheel,) = WheelBuilder(str(project)).build(directory=str(project.parent / "dist"), versions=[version])
    return Path(wheel)


@pytest.mark.parametrize("is_installed", [False, True], ids=["new clone", "after an editable install"])
def test_the_wheel_from_the_source_archive_has_every_file(clone: Path, tmp_path: Path, is_installed: bool) -> None:
    if is_installed:
        build_wheel(clone, "editable")
    assert differences(build_wheel(clone)) == []
    (archive,) = SdistBuilder(str(clone)).build(directory=str(tmp_path / "dist"))
    subprocess.run(["tar", "--extract", "--file", archive], cwd=tmp_path, check=True)
    (unpacked,) = tmp_path.glob("paramserver-*")
    assert differences(build_wheel(unpacked)) == []


def test_a_wheel_without_a_module_is_noticed(clone: Path) -> None:
    (clone / "worker/runner.py").unlink()
    assert differences(build_wheel(clone)) == ["paramserver/worker/runner.py"]


@pytest.mark.parametrize("has_links", [True, False], ids=["links", "a file system without links"])
def test_an_editable_install_imports_from_the_real_folders(
    clone: Path, monkeypatch: pytest.MonkeyPatch, has_links: bool
) -> None:
    if not has_links:
        monkeypatch.setattr(Path, "symlink_to", Mock(side_effect=PermissionError))
        build_wheel(clone, "editable")
    with zipfile.ZipFile(build_wheel(clone, "editable")) as wheel:
        (folder,) = (wheel.read(name).decode() for name in wheel.namelist() if name.endswith(".pth"))
    program = (
        f"import sys; sys.path.insert(0, {folder!r}); import pathlib, paramserver.worker.runner as runner\n"
        "from paramserver.models.loading.import_path import is_installed\n"
        "for file in pathlib.Path(runner.__file__).resolve(), pathlib.Path('model.py'): print(file, is_installed(file))"
    )
    found = subprocess.check_output([sys.executable, "-P", "-c", program], cwd=clone, text=True)
    assert found.splitlines() == [f"{clone}/worker/runner.py True", "model.py False"]
    assert (clone / "src/paramserver/worker").is_symlink() == has_links


def test_another_editable_install_repairs_a_link_and_keeps_the_sources(clone: Path) -> None:
    build_wheel(clone, "editable")
    (clone / "src/paramserver/server").unlink()
    (clone / "src/paramserver/server").symlink_to(clone / "elsewhere")
    build_wheel(clone, "editable")
    assert [(clone / "src/paramserver" / name).resolve() for name in SUBPACKAGES] == [clone / n for n in SUBPACKAGES]
    assert differences(build_wheel(clone)) == []


def test_a_copy_in_the_place_of_a_link_is_refused_and_kept(clone: Path) -> None:
    shutil.copytree(clone / "worker", clone / "src/paramserver/worker")
    with pytest.raises(RuntimeError, match="must be a link to the top-level folder worker"):
        build_wheel(clone, "editable")
    assert (clone / "src/paramserver/worker/runner.py").exists()


@pytest.mark.skipif(shutil.which("git") is None, reason="Git is not installed")
def test_the_version_tells_commits_and_edits_apart(clone: Path, tmp_path: Path) -> None:
    def commit() -> str:
        git = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false"]
        subprocess.run([*git, "init", "--quiet"], cwd=clone, check=True)
        subprocess.run([*git, "commit", "--quiet", "--allow-empty", "--message=a"], cwd=clone, check=True)
        return subprocess.check_output([*git, "rev-parse", "HEAD"], cwd=clone, text=True)[:10]

    def version_in(folder: Path) -> str:
        program = "from paramserver.wire.versions import describe_version; print(describe_version())"
        return subprocess.check_output([sys.executable, "-c", program], cwd=folder, text=True)

    first = commit()
    (archive,) = SdistBuilder(str(clone)).build(directory=str(tmp_path / "dist"))
    subprocess.run(["tar", "--extract", "--file", archive], cwd=tmp_path, check=True)
    shutil.unpack_archive(build_wheel(next(tmp_path.glob("paramserver-*"))), tmp_path / "installed", "zip")
    assert f"(commit {first}, code " in (of_wheel := version_in(tmp_path / "installed"))
    shutil.unpack_archive(build_wheel(clone, "editable"), clone / "src", "zip")
    second = commit()
    assert version_in(clone / "src") == (of_clone := of_wheel.replace(first, second))
    (clone / "worker/runner.py").write_text("", encoding="utf-8")
    assert version_in(clone / "src") != of_clone
