"""`make windows`: smoke tests of the wheel on Python for Windows, under Wine. This is no proof for a real Windows."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from hatchling.builders.wheel import WheelBuilder

from tests.package import copy_sources
from tests.platforms.other_system import OtherSystem

pytestmark = [pytest.mark.windows, pytest.mark.timeout(900)]

ROOT = Path(__file__).parents[2]
#: See set_up_wine.sh.
WINE = ROOT / ".venv-windows"
SCRIPTS = WINE / "venv/Scripts"


@pytest.fixture(scope="module")
def _installed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Install the wheel into a new virtual environment. Afterwards, end all Windows processes."""
    folder = tmp_path_factory.mktemp("wheel")
    (wheel,) = WheelBuilder(str(ROOT)).build(directory=str(folder), versions=["standard"])
    shutil.rmtree(SCRIPTS.parent, ignore_errors=True)
    try:
        # Wine's own processes would otherwise hold the pipes of the first program, and start again for each one.
        subprocess.run([WINE / "start"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=True)
        base = OtherSystem([WINE / "python"], {}, folder)
        # Wine shows the root of Linux as the drive Z.
        base.run("-m", "venv", "--system-site-packages", "--without-pip", f"Z:{SCRIPTS.parent}")
        pip = OtherSystem([WINE / "wine", SCRIPTS / "python.exe", "-m", "pip"], {}, folder)
        pip.run("install", "--isolated", "--no-index", "--no-compile", Path(wheel).name)
        yield
    finally:
        subprocess.run([WINE / "stop"], check=False)


@pytest.fixture
def windows(_installed: None, tmp_path: Path) -> OtherSystem:
    return OtherSystem([WINE / "wine", SCRIPTS / "python.exe"], {"PYTHONPATH": ""}, tmp_path)


def test_the_job_of_the_tutorial_prints_what_it_does_on_linux(windows: OtherSystem, tmp_path: Path) -> None:
    tutorial = (ROOT / "docs/tabular.md").read_text(encoding="utf-8")
    example = re.findall(r"```python\n([^`]*load_digits[^`]*)```", tutorial)[0]
    (tmp_path / "example.py").write_text(f"{example}print(result.theta_sha256)\n", encoding="utf-8")
    assert windows.run("example.py") == OtherSystem([sys.executable], {}, tmp_path).run("example.py")


@pytest.mark.usefixtures("_installed")
def test_the_demo_runs_to_its_end(tmp_path: Path) -> None:
    command = OtherSystem([WINE / "wine", SCRIPTS / "paramserver.exe"], {"PYTHONPATH": ""}, tmp_path)
    command.run("demo", "--workers", "2")


@pytest.mark.usefixtures("_installed")
def test_an_editable_install_runs_the_files_of_the_clone(tmp_path: Path) -> None:
    """Wine 8 has no junctions, so this tests what the build hook does without links."""
    copy_sources(tmp_path / "clone")
    environment = {"PYTHONPATH": ""}
    base = OtherSystem([WINE / "python"], environment, tmp_path)
    base.run("-m", "venv", "--system-site-packages", "--without-pip", "venv")
    python = OtherSystem([WINE / "wine", tmp_path / "venv/Scripts/python.exe"], environment, tmp_path)
    python.run("-m", "pip", "install", "--isolated", "--no-index", "--no-build-isolation", "--editable", "clone")
    with (tmp_path / "clone/worker/training_loop.py").open("a", encoding="utf-8") as file:
        file.write("print('edited')\n")
    assert python.run("-c", "import paramserver.worker.training_loop") == "edited\n"
    python.run("checks.py", "killed_worker")


@pytest.mark.parametrize("check", ["killed_worker", "killed_server"])
def test_a_kill_does_not_change_the_bits(windows: OtherSystem, check: str) -> None:
    windows.run("checks.py", check)


def test_a_server_that_is_stopped_saves_a_last_snapshot(windows: OtherSystem) -> None:
    windows.run("checks.py", "last_snapshot")


def test_a_table_grows_with_the_same_bits_as_on_linux(windows: OtherSystem, tmp_path: Path) -> None:
    linux = OtherSystem([sys.executable], {}, tmp_path)
    assert windows.run("checks.py", "growing_table") == linux.run("checks.py", "growing_table")


def test_children_end_with_their_parent(windows: OtherSystem) -> None:
    windows.check_that_children_end_with_their_parent()


def test_a_worker_trains_beside_a_linux_worker(windows: OtherSystem) -> None:
    windows.check_a_worker_beside_a_linux_worker()


def test_a_standing_worker_runs_one_job_after_another(windows: OtherSystem) -> None:
    windows.run("checks.py", "two_jobs")
