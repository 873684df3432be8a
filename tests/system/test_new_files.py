"""New files are written atomically, never through a link, and are private if requested."""

from __future__ import annotations

import stat
from pathlib import Path

import pytest

from paramserver.system import new_files


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_a_failure_leaves_the_old_file_and_no_other(tmp_path: Path) -> None:
    path = tmp_path / "x.txt"
    new_files.write_text(path, "old")

    def fail_half_way() -> None:
        with new_files.atomically(path) as file:
            file.write(b"new, but not all of i")
            raise RuntimeError

    with pytest.raises(RuntimeError):
        fail_half_way()
    assert path.read_text() == "old"
    assert list(tmp_path.iterdir()) == [path]


def test_a_link_at_the_path_of_the_new_file_is_not_followed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    precious = tmp_path / "precious"
    precious.write_text("thesis")
    # Another user has guessed the name.
    monkeypatch.setattr(new_files.secrets, "token_hex", lambda _: "guessed")
    (tmp_path / ".out.guessed").symlink_to(precious)
    with pytest.raises(FileExistsError):
        new_files.write_text(tmp_path / "out", "overwritten")
    (tmp_path / ".out.guessed").unlink()
    (tmp_path / "out").symlink_to(precious)
    new_files.write_text(tmp_path / "out", "new")
    assert precious.read_text() == "thesis"
    assert (tmp_path / "out").read_text() == "new"


def test_a_private_file_replaces_one_that_others_could_read(tmp_path: Path) -> None:
    (tmp_path / "key").touch(0o644)
    new_files.write_text(tmp_path / "key", "secret", new_files.PRIVATE_MODE)
    assert mode(tmp_path / "key") == 0o600


def test_without_replace_the_first_file_stays(tmp_path: Path) -> None:
    for text in (b"first", b"second"):
        with new_files.atomically(tmp_path / "x", replace=False) as file:
            file.write(text)
    assert (tmp_path / "x").read_text() == "first"
    assert list(tmp_path.iterdir()) == [tmp_path / "x"]


def test_an_existing_directory_becomes_private_and_keeps_its_group_bit(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    (tmp_path / "run").chmod(0o2775)
    new_files.make_private(tmp_path / "run")
    assert mode(tmp_path / "run") == 0o2700
    new_files.make_private(tmp_path / "new/run")
    assert mode(tmp_path / "new/run") == 0o700
