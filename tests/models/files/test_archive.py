"""Archives from anybody: what is packed comes out again, and nothing leaves its folder."""

from __future__ import annotations

import os
import stat
import zipfile
from pathlib import Path

import pytest

from paramserver.models.files.archive import pack, unpack
from paramserver.wire.errors import ProtocolError, RequestError
from paramserver.wire.job.file_names import MAX_PROJECT_BYTES
from tests.support.security.archives import HOSTILE, archive_of


def test_an_archive_depends_only_on_names_contents_and_the_right_to_execute(tmp_path: Path) -> None:
    (tmp_path / "a/bin").mkdir(parents=True)
    (tmp_path / "a/größe.txt").write_bytes(b"one\r\n")
    (tmp_path / "a/bin/tool").write_bytes(b"two")
    (tmp_path / "a/bin/tool").chmod(0o755)
    data = pack(tmp_path / "a", ["größe.txt", "bin/tool"], {"big.csv": "it is large"})
    os.utime(tmp_path / "a/größe.txt", (10**9, 10**9))
    assert pack(tmp_path / "a", ["bin/tool", "größe.txt"], {"big.csv": "it is large"}) == data
    assert unpack(data).stayed == {"big.csv": "it is large"}
    unpack(data).write(tmp_path / "b")
    written = tmp_path / "b/bin/tool", tmp_path / "b/größe.txt"
    assert [(path.read_bytes(), bool(path.stat().st_mode & 0o100)) for path in written] == [
        (b"two", True),
        (b"one\r\n", False),
    ]


@pytest.mark.parametrize(
    "name",
    [
        "/etc/x",
        "../x",
        "a/../../x",
        "a\\..\\x",
        ".git/hooks/x",
        "a/.env",
        "v/Site-Packages/x.pth",
        "a//x",
        "a/",
        "ok/x",
    ],
)
def test_a_name_that_is_not_a_plain_path_is_refused(name: str) -> None:
    with pytest.raises(ProtocolError, match="not a plain file"):
        unpack(archive_of("ok", name))


@pytest.mark.parametrize("fault", HOSTILE)
def test_a_hostile_archive_is_refused(fault: str) -> None:
    with pytest.raises(ProtocolError, match="is refused"):
        unpack(HOSTILE[fault]())


def test_links_bombs_and_damaged_archives_are_refused() -> None:
    for data, why in (
        (archive_of("link", mode=stat.S_IFLNK | 0o777), "not a plain file"),
        (archive_of("a", method=zipfile.ZIP_BZIP2), "not a plain file"),
        (archive_of("a", "b", content=bytes(MAX_PROJECT_BYTES // 2 + 1)), "expands to more than"),
        (archive_of("a", content=b"right", method=zipfile.ZIP_STORED).replace(b"right", b"wrong"), "CRC"),
        (b"nonsense", "not a zip file"),
    ):
        with pytest.raises(ProtocolError, match=why):
            unpack(data)


@pytest.mark.parametrize("target", ["elsewhere", "project/.git"])
def test_nothing_is_written_if_a_link_leads_a_file_away(tmp_path: Path, target: str) -> None:
    for name in ("project", target):
        (tmp_path / name).mkdir()
    (tmp_path / "project/out").symlink_to(tmp_path / target)
    with pytest.raises(RequestError, match="leads out of"):
        unpack(archive_of("a", "out/b")).write(tmp_path / "project")
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]


@pytest.mark.parametrize("name", ["folder", "file/x", "broken/x"])
def test_nothing_is_written_if_something_is_in_the_way(tmp_path: Path, name: str) -> None:
    (tmp_path / "folder").mkdir()
    (tmp_path / "file").touch()
    (tmp_path / "broken").symlink_to("nothing")
    with pytest.raises(RequestError, match="is in the way"):
        unpack(archive_of("a", name)).write(tmp_path)
    assert not (tmp_path / "a").exists()


def test_files_that_could_not_be_unpacked_are_not_packed(tmp_path: Path) -> None:
    with pytest.raises(RequestError, match="rename one of them"):
        pack(tmp_path, ["best.pt", "Best.pt"], {})
