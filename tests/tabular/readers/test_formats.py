import bz2
import gzip
import lzma
from functools import partial

import numpy as np
import pyarrow
import pytest

from paramserver.models.loading.access import Access
from paramserver.tabular.readers.formats import open_source
from paramserver.wire.errors import DataError


@pytest.mark.parametrize(
    ("content", "is_sparse"),
    [(b"a,b\n1,2\n", False), (b"1,2\n3,4\n", False), (b"1 3:1 4:2\n", True), (b"# a comment\n\n-1 3:1\n", True)],
)
def test_a_text_format_is_detected_by_content_regardless_of_the_file_name(tmp_path, content, is_sparse):
    (tmp_path / "train").write_bytes(content)
    assert hasattr(open_source("train", access=Access.unrestricted(tmp_path)).read(0, 1)[0], "indptr") == is_sparse


def test_a_binary_format_is_detected_by_content_regardless_of_the_file_name(tmp_path):
    np.save(tmp_path / "table.npy", np.ones((3, 2)))
    np.savez(tmp_path / "arrays.npz", x=np.ones((4, 2)), y=np.ones(4))
    for name, rows in (("table.npy", 3), ("arrays.npz", 4)):
        (tmp_path / name).rename(tmp_path / name.replace(".", "-"))
        assert open_source(name.replace(".", "-"), access=Access.unrestricted(tmp_path)).rows == rows


@pytest.mark.parametrize("wrong", [0, 0.5])
def test_untyped_sources_have_classes_if_all_labels_are_integers(tmp_path, wrong):
    (tmp_path / "data.svm").write_text(f"1 1:2\n{wrong} 1:3\n")
    (tmp_path / "data.csv").write_text(f"2,1\n3,{wrong}\n")
    types = [open_source(name, access=Access.unrestricted(tmp_path)).label_type for name in ("data.svm", "data.csv")]
    assert types == ["float" if wrong else "integer"] * 2


def test_a_missing_file_and_a_folder_are_named(tmp_path):
    with pytest.raises(DataError, match=r"gone\.csv: no such data file"):
        open_source("gone.csv", access=Access.unrestricted(tmp_path))
    with pytest.raises(DataError, match="not a file"):
        open_source(str(tmp_path))


def test_a_path_with_a_colon_is_a_file_where_one_exists(tmp_path):
    (tmp_path / "a:b").write_text("1,2\n")
    assert open_source("a:b", access=Access.unrestricted(tmp_path)).rows == 1


def test_a_path_may_begin_with_the_home_directory(tmp_path, monkeypatch):
    (tmp_path / "train.csv").write_text("1,2\n")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert open_source("~/train.csv", access=Access.unrestricted(tmp_path / "elsewhere")).rows == 1


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("train.npy.gz", gzip.compress(b"\x93NUMPY", mtime=0), "a compressed npy file; decompress it first"),
        ("train.csv.gz", gzip.compress(b"a,y\n1,2\n", mtime=0)[:-9], r"train\.csv\.gz: cannot be read: "),
    ],
)
def test_unsupported_files_are_refused_with_a_command_that_helps(tmp_path, name, content, message):
    (tmp_path / name).write_bytes(content)
    with pytest.raises(DataError, match=message):
        open_source(name, access=Access.unrestricted(tmp_path))


@pytest.mark.parametrize("name", ["train.csv.gz", "train.csv.bz2", "train.csv.xz", "train.csv.zst", "train"])
def test_compressed_tables_are_read_like_others(tmp_path, name):
    pack = {"bz2": bz2.compress, "xz": lzma.compress, "zst": partial(pyarrow.compress, codec="zstd", asbytes=True)}
    (tmp_path / name).write_bytes(pack.get(name.rpartition(".")[2], gzip.compress)(b"a,y\n1,2\n3,4\n"))
    assert open_source(name, access=Access.unrestricted(tmp_path)).read(0, 2)[1].tolist() == [2, 4]


@pytest.mark.parametrize("keys", [{"ignore": ["1"]}, {"features": ["1"]}, {"weight": "1"}, {"hash": ["1"]}])
def test_files_without_columns_refuse_column_selection(tmp_path, keys):
    (tmp_path / "train.svm").write_text("1 1:2\n")
    with pytest.raises(DataError, match="name columns, but svmlight files have none"):
        open_source("train.svm", access=Access.unrestricted(tmp_path), **keys)
