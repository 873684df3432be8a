"""The stream of returned files: what is sent arrives, and a crafted one writes nothing."""

from __future__ import annotations

import os
import tracemalloc
from pathlib import Path

import pytest

from paramserver.models.files.returned_files import CHUNK_BYTES, FileChanged, ReturnedFiles, Summary, stream_files
from paramserver.wire.errors import ProtocolError
from tests.support.security.archives import returned

FILES = {
    "empty": b"",
    "out/größe.toml": b"one\r\n",
    "out/.metadata": b"\n" * 5,
    "train.py": b"code",
    "large": os.urandom(2 * CHUNK_BYTES + 1),
}


def content(folder: Path) -> dict[str, bytes]:
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("chunk_bytes", [7_001, 10**8])
def test_files_of_any_kind_arrive_however_the_stream_is_cut(tmp_path: Path, chunk_bytes: int) -> None:
    data = returned(FILES, "version")
    files = ReturnedFiles(data[start : start + chunk_bytes] for start in range(0, len(data), chunk_bytes))
    assert files.summary == Summary("version", 5, 2 * CHUNK_BYTES + 15)
    assert files.write(tmp_path) == [*FILES]
    assert content(tmp_path) == FILES
    sizes = {name: len(each) for name, each in FILES.items()}
    assert b"".join(stream_files(tmp_path, sizes, "version")) == data


def test_neither_side_holds_a_large_file_in_memory(tmp_path: Path) -> None:
    (tmp_path / "model.pt").touch()
    os.truncate(tmp_path / "model.pt", size := 50 * CHUNK_BYTES)
    (tmp_path / "out").mkdir()
    tracemalloc.start()
    try:
        ReturnedFiles(stream_files(tmp_path, {"model.pt": size}, "")).write(tmp_path / "out")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (tmp_path / "out/model.pt").stat().st_size == size
    assert peak < 10 * CHUNK_BYTES


@pytest.mark.parametrize("size", [3, 5])
def test_a_file_that_changes_its_size_is_not_sent(tmp_path: Path, size: int) -> None:
    (tmp_path / "log").write_text("four", encoding="utf-8")
    with pytest.raises(FileChanged, match="log is still being written"):
        [*stream_files(tmp_path, {"log": size}, "")]


BAD_NAMES = "../x", "a/../../x", "/x", "", ".", "a//x", "a/", "a\0b", ".git/config", "a/.GIT/config", "\ud800"
GOOD = returned({"ok": b"right", "x": b"right"})
HOSTILE = {
    **{ascii(name): returned({"ok": b"", name: b""}) for name in BAD_NAMES},
    "deep": returned({"ok": b"", "a/" * 100 + "x": b""}),
    "twice": GOOD.replace(b'"x"', b'"ok"'),
    "file and folder": returned({"ok": b"", "ok/a/x": b""}),
    "cut off": GOOD[:-1],
    "longer": GOOD + b"\n",
    "changed": GOOD[:-5] + b"T" + GOOD[-4:],
    "fewer files": GOOD.replace(b'"files": 2', b'"files": 3'),
    "more bytes": returned({"ok": b"xx"}, bytes=1),
    "fewer bytes": returned({"ok": b"xx"}, bytes=3),
    "negative size": GOOD.replace(b'"x", 5', b'"x", -5'),
    "huge size": returned({"ok": b""}, bytes=10**400),
    "no summary": b"[]\n",
    "endless line": b" " * 10**6,
    "nested": b"[" * 60_000 + b"\n",
}


@pytest.mark.parametrize("fault", HOSTILE)
def test_a_crafted_stream_writes_nothing(tmp_path: Path, fault: str) -> None:
    (folder := tmp_path / "a/b").mkdir(parents=True)
    with pytest.raises(ProtocolError, match="are refused"):
        ReturnedFiles([HOSTILE[fault]]).write(folder)
    assert sorted(tmp_path.rglob("*")) == [folder.parent, folder]


def test_no_file_is_written_through_a_link(tmp_path: Path) -> None:
    for name in ("folder", "project"):
        (tmp_path / name).mkdir()
    (tmp_path / "project/train.py").write_bytes(b"mine")
    (tmp_path / "folder/out").symlink_to("../project")
    (tmp_path / "folder/best.pt").symlink_to("../project/train.py")
    with pytest.raises(OSError, match="out is a link"):
        ReturnedFiles([returned({"ok": b"", "out/train.py": b"theirs"})]).write(tmp_path / "folder")
    assert not (tmp_path / "folder/ok").exists()
    ReturnedFiles([returned({"best.pt": b"theirs"})]).write(tmp_path / "folder")
    assert content(tmp_path / "project") == {"train.py": b"mine"}
