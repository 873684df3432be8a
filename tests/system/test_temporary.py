"""A temporary folder is removed after its process ends in any way, and never before."""

from __future__ import annotations

import errno
import fcntl
import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from paramserver.system import temporary
from paramserver.system.temporary import TemporaryFolder, remove_abandoned

OWNER = """
import os, sys
from paramserver.system.temporary import TemporaryFolder
folder = TemporaryFolder()
(folder.path / "data").write_text("rows")
if os.fork() == 0:
    sys.exit()
os.wait()
print(folder.path / "data", flush=True)
sys.stdin.read()
"""


@contextmanager
def owner_in(parent: Path) -> Iterator[tuple[subprocess.Popen[str], Path]]:
    """Yield a process with a temporary folder, and a file in it. A forked child of the process has exited."""
    with subprocess.Popen(
        [sys.executable, "-c", OWNER],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | {"TMPDIR": str(parent)},
    ) as process:
        assert process.stdout is not None
        yield process, Path(process.stdout.readline().strip())


def abandoned_in(parent: Path) -> Path:
    with owner_in(parent) as (process, file):
        process.kill()
    assert file.exists()
    return file


def test_a_folder_exists_until_its_process_exits(tmp_path: Path) -> None:
    with owner_in(tmp_path) as (_, file):
        remove_abandoned(tmp_path)
        assert file.read_text() == "rows"
    assert not [*tmp_path.iterdir()]


def test_creating_a_folder_removes_those_of_killed_processes(tmp_path: Path) -> None:
    file = abandoned_in(tmp_path)
    with TemporaryFolder(tmp_path) as path:
        assert not file.exists()
        assert not [*path.iterdir()]
    assert not [*tmp_path.iterdir()]


def test_garbage_collection_removes_a_folder(tmp_path: Path) -> None:
    path = TemporaryFolder(tmp_path).path
    assert not path.exists()


@pytest.mark.parametrize(("same", "is_removed"), [([], False), ([0], True), ([1], True)])
def test_only_the_same_machine_removes_a_folder_also_after_a_reboot_or_from_another_container(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, same: list[int], is_removed: bool
) -> None:
    file = abandoned_in(tmp_path)
    names = [name if place in same else name + b"-other" for place, name in enumerate(temporary._machine_ids())]
    monkeypatch.setattr(temporary, "_machine_ids", lambda: names)
    remove_abandoned(tmp_path)
    assert file.exists() != is_removed


def test_links_and_folders_of_others_are_left_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    elsewhere, by_hand = tmp_path / "elsewhere", tmp_path / "paramserver-checkout" / "files"
    elsewhere.mkdir()
    by_hand.mkdir(parents=True)
    file = abandoned_in(elsewhere)
    (tmp_path / "paramserver-link").symlink_to(file.parents[1])
    remove_abandoned(tmp_path)
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    remove_abandoned(elsewhere)
    assert file.exists()
    assert by_hand.exists()


def test_a_folder_that_could_not_be_locked_is_left_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOLCK, "no locks")

    with monkeypatch.context() as patch:
        patch.setattr(fcntl, "flock", refuse)
        folder = TemporaryFolder(tmp_path)
    with folder as path:
        remove_abandoned(tmp_path)
        assert path.exists()


def test_folders_that_are_created_at_once_do_not_remove_each_other(tmp_path: Path) -> None:
    def use(_: int) -> str:
        with TemporaryFolder(tmp_path) as path:
            (path / "data").write_text("rows")
            remove_abandoned(tmp_path)
            return (path / "data").read_text()

    with ThreadPoolExecutor(4) as threads:
        assert set(threads.map(use, range(200))) == {"rows"}
    assert not [*tmp_path.iterdir()]
