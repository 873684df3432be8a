import errno
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from paramserver.models.files import cache_lock, data_file
from paramserver.models.files.cache import MAX_ENTRIES_PER_FILE, entry
from paramserver.models.loading.access import Access
from paramserver.tabular.readers import npy_folder
from paramserver.tabular.readers.formats import open_source
from paramserver.tabular.readers.tables import csv_file
from paramserver.tabular.readers.tables.csv_file import CsvFile
from paramserver.wire.errors import DataError

ROWS = 500
TEXT = "a,c,y\n" + "".join(f"{row / 8},{'uvw'[row % 3]},{row % 2}\n" for row in range(ROWS))


@pytest.fixture
def parsed(tmp_path, monkeypatch):
    """Treat all files as large, and list the files that are parsed."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(data_file, "LARGE_BYTES", 1)
    monkeypatch.setattr(csv_file, "BLOCK_BYTES", 1000)
    found, original = [], CsvFile.tables

    def tables(self, types):
        found.append(self)
        return original(self, types)

    monkeypatch.setattr(CsvFile, "tables", tables)
    (tmp_path / "data.csv").write_text(TEXT)
    return found


def entries(tmp_path):
    return [*(tmp_path / "cache" / "paramserver" / "tables").iterdir()]


def test_a_large_file_is_parsed_once_by_all_workers_and_mapped(tmp_path, parsed):
    def work(_):
        source = open_source("data.csv", access=Access.unrestricted(tmp_path))
        x, y = source.read(10, ROWS)
        assert isinstance(x.base, np.memmap)
        assert (x[:, 0] * 8).tolist() == [*range(10, ROWS)]
        assert [source.categories[1][int(place)] for place in x[:, 1]] == ["uvw"[row % 3] for row in range(10, ROWS)]
        return y.tolist()

    with ThreadPoolExecutor(4) as pool:
        assert [*pool.map(work, range(8))] == [[row % 2 for row in range(10, ROWS)]] * 8
    assert len(parsed) == 1
    assert oct(entries(tmp_path)[0].parent.stat().st_mode)[-3:] == "700"


def test_a_changed_file_or_other_columns_are_parsed_again(tmp_path, parsed):
    open_source("data.csv", access=Access.unrestricted(tmp_path))
    assert open_source("data.csv", "a", Access.unrestricted(tmp_path)).read(8, 9)[1].tolist() == [1]
    (tmp_path / "data.csv").write_text(TEXT + "9,u,5\n")
    assert open_source("data.csv", access=Access.unrestricted(tmp_path)).read(ROWS, ROWS + 1)[1].tolist() == [5]
    assert len(parsed) == 3
    assert len(entries(tmp_path)) == MAX_ENTRIES_PER_FILE, "the oldest entry is removed"


@pytest.mark.skipif(os.name == "nt", reason="on Windows, ctime is the time of creation")
@pytest.mark.usefixtures("parsed")
def test_a_changed_file_with_the_same_size_and_mtime_is_parsed_again(tmp_path):
    file = tmp_path / "data.csv"
    before = file.stat()
    open_source("data.csv", access=Access.unrestricted(tmp_path))
    # The clock of a file system may tick only every few milliseconds.
    while file.stat().st_ctime_ns == before.st_ctime_ns:
        file.write_text(TEXT.replace(",1\n", ",5\n"))
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert open_source("data.csv", access=Access.unrestricted(tmp_path)).read(1, 2)[1].tolist() == [5]


def test_many_small_parts_are_cached_like_a_large_table(tmp_path, parsed, monkeypatch):
    for part in range(3):
        (tmp_path / f"part-{part}.csv").write_text(TEXT)
    monkeypatch.setattr(data_file, "LARGE_BYTES", 2 * len(TEXT))
    for _ in range(2):
        assert open_source("part-*.csv", access=Access.unrestricted(tmp_path)).rows == 3 * ROWS
    assert len(parsed) == 3


@pytest.mark.usefixtures("parsed")
def test_unused_cache_entries_are_removed(tmp_path):
    (tmp_path / "other.csv").write_text(TEXT)
    open_source("other.csv", access=Access.unrestricted(tmp_path))
    [old] = entries(tmp_path)
    os.utime(old, (0, 0))
    open_source("data.csv", access=Access.unrestricted(tmp_path))
    assert old not in entries(tmp_path)


@pytest.mark.usefixtures("parsed")
def test_hashed_columns_keep_their_keys(tmp_path, monkeypatch):
    found = open_source("data.csv", access=Access.unrestricted(tmp_path), hash=["c"]).read(20, 40)[0]
    (tmp_path / "small.csv").write_text(TEXT)
    monkeypatch.setattr(data_file, "LARGE_BYTES", 1 << 20)
    expected = open_source("small.csv", access=Access.unrestricted(tmp_path), hash=["c"]).read(20, 40)[0]
    np.testing.assert_array_equal(found, expected)
    assert open_source("data.csv", access=Access.unrestricted(tmp_path), hash=["c"]).is_hashed


@pytest.mark.usefixtures("parsed")
def test_an_error_leaves_nothing_behind_and_names_the_line(tmp_path):
    (tmp_path / "data.csv").write_text(TEXT + "x,u,1\n")
    for _ in range(2):
        with pytest.raises(DataError, match=rf"data\.csv:{ROWS + 2}: column 'a' holds numbers, but also 'x'"):
            open_source("data.csv", access=Access.unrestricted(tmp_path))
    assert entries(tmp_path) == []


def test_after_an_error_only_one_process_at_a_time_rebuilds_the_entry(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    busy, begun, together = threading.Lock(), threading.Event(), []

    has_lock = {}
    try_lock = cache_lock._try_lock

    def record_attempt(file):
        has_lock[file] = try_lock(file)
        return has_lock[file]

    monkeypatch.setattr(cache_lock, "_try_lock", record_attempt)

    def another_waits():
        return not all(has_lock.values())

    def until(condition):
        deadline = time.monotonic() + 10
        while not condition():
            assert time.monotonic() < deadline
            time.sleep(0.001)

    def fail(_):
        begun.set()
        until(another_waits)
        raise DataError("malformed")

    def make(_):
        is_alone = busy.acquire(blocking=False)
        together.append(not is_alone)
        until(lambda: another_waits() or len(together) > 1 or other.done())
        if is_alone:
            busy.release()

    with ThreadPoolExecutor(1) as pool:
        other = pool.submit(lambda: begun.wait(10) and entry("file", 0, make))
        with pytest.raises(DataError):
            entry("file", 0, fail)
        entry("file", 0, make)
        other.result()
    assert together == [False]


@pytest.mark.usefixtures("parsed")
def test_a_full_disk_is_an_error_and_leaves_nothing_behind(tmp_path, monkeypatch):
    def full(folder, *_):
        (folder / "x.npy").write_bytes(b"half")
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(npy_folder, "save", full)
    with pytest.raises(DataError, match=r"data\.csv: the cache in .*tables is full .*Set XDG_CACHE_HOME"):
        open_source("data.csv", access=Access.unrestricted(tmp_path))
    assert entries(tmp_path) == []


@pytest.mark.usefixtures("parsed")
def test_a_cache_folder_that_cannot_be_made_is_no_error(tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    assert open_source("data.csv", access=Access.unrestricted(tmp_path)).rows == ROWS


@pytest.mark.usefixtures("parsed")
@pytest.mark.parametrize("first", [2**53, -(2**53) - 1, 2**63 - 2])
def test_labels_of_a_large_file_keep_all_their_digits(tmp_path, first):
    labels = [0] * ROWS + [first, first + 1]
    (tmp_path / "data.csv").write_text("a,y\n" + "".join(f"0.5,{label}\n" for label in labels))
    assert open_source("data.csv", access=Access.unrestricted(tmp_path)).read(0, len(labels))[1].tolist() == labels
