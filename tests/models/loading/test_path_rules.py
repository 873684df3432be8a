"""The access rules hold for the paths of Windows, and on file systems that ignore case."""

from __future__ import annotations

import os
import sys
from pathlib import Path, PurePosixPath, PureWindowsPath

import pytest

from paramserver.models.files.locations import list_data
from paramserver.models.loading.access import ANY_FILE, Access, Trust
from paramserver.models.loading.import_path import is_installed
from paramserver.models.loading.path_rules import is_user_code, path_hazard, path_in_job
from paramserver.models.loading.user_code import load_object
from paramserver.tabular.readers.formats import open_source
from paramserver.wire.errors import DataError, ModelError

BASE = PureWindowsPath(r"C:\Users\ann\work")

UNTRUSTED = [
    "a/.hidden/net.py",
    ".VENV/net.py",
    "env/Lib/Site-Packages/net.py",
    "DIST-PACKAGES/net.py",
    "LIB/Python3.12/net.py",
    "web/Node_Modules/net.py",
    "\u017fite-packages/net.py",
    "site-\u200cpackages/net.py",
]
ALIASES = [
    r"a\.hidden\net.py",
    r"site-packages.\net.py",
    r"site-packages \net.py",
    r"site-packages::$INDEX_ALLOCATION\net.py",
    r"SITE-P~1\net.py",
    r"venv~1\net.py",
    r"SI3F2A~1\net.py",
    "notes.txt:net.py",
    "net.py:stream",
    "con.py",
]
OUTSIDE_BASE = [r"D:\Users\ann\work\net.py", r"\net.py", r"C:\Users\ann\work2\net.py", r"\\host\share\net.py"]


@pytest.mark.parametrize("name", ["net.py", r"a\b/net.py", r"c:\USERS\Ann\WORK\net.py", "..data/net.py", "lib/a~b.py"])
def test_trusted_code_is_accepted_in_every_windows_path_spelling(name: str) -> None:
    assert is_user_code(BASE / name, BASE)


@pytest.mark.parametrize("name", [*UNTRUSTED, *ALIASES, *OUTSIDE_BASE])
def test_no_path_spelling_makes_untrusted_code_trusted_on_windows(name: str) -> None:
    assert not is_user_code(BASE / name, BASE)


@pytest.mark.parametrize("name", UNTRUSTED)
def test_no_path_spelling_makes_untrusted_code_trusted_on_macos(name: str) -> None:
    base = PurePosixPath("/Users/ann/work")
    assert not is_user_code(base / name, base)


@pytest.mark.parametrize("name", ALIASES)
def test_special_windows_names_are_ordinary_on_other_systems(name: str) -> None:
    base = PurePosixPath("/home/ann/work")
    assert is_user_code(base / name, base)


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        (r"\\host\share\x.csv", "another machine"),
        ("//host/share/x.csv", "another machine"),
        (r"\\?\UNC\host\share\x.csv", "another machine"),
        (r"\\nas\other\x.csv", "another machine"),
        (r"\\.\pipe\x", "a device"),
        (r"\??\UNC\host\share\x.csv", "a device"),
        ("CON", "a device"),
        ("data/com1 .csv", "a device"),
        ("x.csv::$DATA", "a stream"),
        ("a:b/x.csv", "a stream"),
        (".. /x.csv", "dot or space"),
        ("x.csv.", "dot or space"),
    ],
)
def test_some_windows_paths_are_refused_without_a_lookup(name: str, reason: str) -> None:
    assert reason in path_hazard(path_in_job(BASE, name), [BASE, PureWindowsPath(r"\\nas\data\sets")])


@pytest.mark.parametrize(
    "name", ["../x.csv", "data.py:load", "m:load", "console.csv", "//NAS/Data/sets/x.csv", "*.csv"]
)
def test_the_usual_names_of_data_are_looked_up(name: str) -> None:
    assert not path_hazard(path_in_job(BASE, name), [BASE, PureWindowsPath(r"\\nas\data\sets")])


def test_a_module_with_one_letter_is_not_a_drive() -> None:
    assert str(path_in_job(BASE, "m:load")) == rf"{BASE}\m:load"
    assert str(path_in_job(BASE, "m:/x.csv")) == r"m:\x.csv"


@pytest.mark.parametrize("folder", ["a/.hidden", "Site-Packages", "Node_Modules", "python/Lib"])
def test_a_worker_does_not_run_a_file_in_an_untrusted_folder(tmp_path: Path, folder: str) -> None:
    for each in (folder, "own/Lib"):
        (tmp_path / each).mkdir(parents=True)
        (tmp_path / each / "net.py").write_bytes(b"class Net: ...")
    if folder == "python/Lib":
        (tmp_path / folder / "os.py").touch()
    access = Access(tmp_path, Trust.BASE)
    assert load_object(f"{tmp_path / 'own/Lib/net.py'}:Net", access, ModelError).__name__ == "Net"
    with pytest.raises(ModelError, match="may not run"):
        load_object(f"{Path(folder, 'net.py')}:Net", access, ModelError)


@pytest.mark.skipif(sys.platform != "win32", reason="needs the file system of Windows")
def test_a_worker_on_windows_applies_the_rules(tmp_path: Path) -> None:
    import ctypes

    access, short = Access(tmp_path, Trust.BASE), ctypes.create_unicode_buffer(1024)
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/net.py").write_bytes(b"class Net: ...")
    assert ctypes.windll.kernel32.GetShortPathNameW(str(tmp_path / "site-packages"), short, len(short))
    for folder in (short.value, "site-packages.", "site-packages::$INDEX_ALLOCATION", "//host/share"):
        with pytest.raises(ModelError, match="may not run"):
            load_object(f"{folder}/net.py:Net", access, ModelError)
    with pytest.raises(DataError, match="on another machine"):
        access.data_path("//host/share/x.csv")
    assert ANY_FILE.data_path("Q:/x.csv") == Path("Q:/x.csv")


def test_an_installed_file_is_recognised_regardless_of_case() -> None:
    assert is_installed(Path(os.__file__.swapcase()))


def test_a_drive_is_not_taken_for_a_module_or_a_url(tmp_path: Path) -> None:
    for name in (r"Q:\data.csv", "Q:/data.csv", "Q://data.csv", "file:///Q:/data.csv"):
        with pytest.raises(DataError, match="no such data file"):
            open_source(name, "y", Access.unrestricted(tmp_path))
    with pytest.raises(ModelError, match="is not a name of the form"):
        load_object(r"Q:\x\net.py", Access.unrestricted(tmp_path), ModelError)
    with pytest.raises(ModelError, match=r"no such file: .*Q:\\x\\net.py$"):
        load_object(r"Q:\x\net.py:Net", Access.unrestricted(tmp_path), ModelError)


def test_the_parts_of_a_table_have_the_same_order_on_every_system(tmp_path: Path) -> None:
    names = ["day=B/0.csv", "day=a/0.csv", "day=a-/0.csv"]
    for name in reversed(names):
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).touch()
    assert [file.relative_path for file in list_data(".", Access(tmp_path))] == names


def test_spark_marker_files_in_subfolders_are_not_data(tmp_path: Path) -> None:
    (tmp_path / "day=mon").mkdir()
    for name in ("0.csv", "_SUCCESS"):
        (tmp_path / "day=mon" / name).touch()
    assert [file.relative_path for file in list_data(".", Access(tmp_path))] == ["day=mon/0.csv"]


def test_only_what_pip_has_put_in_a_target_folder_counts_as_installed(tmp_path: Path) -> None:
    (tmp_path / "pretty_name-1.0.dist-info").mkdir()
    (tmp_path / "pretty_name-1.0.dist-info/RECORD").write_text("lib/a.py,sha256=x,1\nsix.py,,\n../../bin/tool,,\n")
    names = "lib", "lib/a.py", "six.py", "lib/mine.py", "train.py", "."
    assert [name for name in names if is_installed(tmp_path / name)] == ["lib", "lib/a.py", "six.py"]
