import gzip
import sys

import numpy as np
import pytest
from scipy.sparse import csr_array
from sklearn.datasets import dump_svmlight_file, load_svmlight_file

from paramserver.models.files import data_file
from paramserver.models.loading.access import Access
from paramserver.tabular.readers.formats import open_source
from paramserver.tabular.readers.tables import svmlight_file
from paramserver.tabular.sparse import with_features
from paramserver.wire.errors import DataError


@pytest.mark.parametrize("zero_based", [False, True])
def test_a_file_is_read_as_scikit_learn_reads_it(tmp_path, zero_based):
    rng = np.random.default_rng(0)
    x = rng.standard_normal((30, 12)) * (rng.random((30, 12)) < 0.4)
    x[0, 0] = x[3, 11] = 1
    path = tmp_path / "data.svm"
    dump_svmlight_file(x, rng.integers(0, 3, 30), str(path), zero_based=zero_based, comment="made: 0:1 here")
    expected, labels = load_svmlight_file(str(path), zero_based=zero_based)
    source = open_source(str(path))
    assert (source.rows, source.features) == (30, 12)
    found, y = source.read(0, 30)
    assert isinstance(found, csr_array)
    np.testing.assert_array_equal(found.toarray(), expected.toarray())
    np.testing.assert_array_equal(y, labels)
    part, y = source.read(7, 20)
    np.testing.assert_array_equal(part.toarray(), expected.toarray()[7:20])
    np.testing.assert_array_equal(y, labels[7:20])


@pytest.mark.parametrize("block", [1, 1000])
def test_signs_tabs_comments_and_rows_without_features_are_understood(tmp_path, monkeypatch, block):
    monkeypatch.setattr(svmlight_file, "BLOCK_BYTES", block)
    path = tmp_path / "data.txt.train"
    path.write_bytes(b"# head\n+1 qid:7 1:.5\t3:-2e1 # tail 9:9\r\n\n-1\n 0  2:1. \n")
    x, y = open_source(str(path)).read(0, 3)
    assert x.toarray().tolist() == [[0.5, 0, -20], [0, 0, 0], [0, 1, 0]]
    assert y.tolist() == [1, -1, 0]


@pytest.mark.parametrize(
    "line",
    [
        "1 3:x",
        "1 2:1 3",
        "1 2:1 3:4:5",
        "1 -2:1",
        "1 -1:1",
        "1 2:",
        "one 2:1",
        "1:2 3:4",
        "1 qid:x 2:1",
        "1 3:1 2:1",
        "1 3:1 3:1",
        "1 3:1e999",
        "1e999 3:1",
        "1 3:nan",
    ],
)
def test_a_malformed_row_is_named_with_its_line(tmp_path, line):
    (tmp_path / "data.svm").write_text(f"1 1:1 4:2\n\n{line}\n0 2:1\n")
    with pytest.raises(DataError, match=rf"data\.svm:3: .* '{line}' found, but svmlight has a label and then INDEX"):
        open_source("data.svm", access=Access.unrestricted(tmp_path))


def test_a_large_file_is_mapped_and_a_compressed_one_is_read_like_others(tmp_path, monkeypatch):
    text = b"".join(b"%d %d:%d 9:.5\n" % (row % 2, 1 + row % 7, row) for row in range(200))
    (tmp_path / "data.svm").write_bytes(text)
    (tmp_path / "data.svm.gz").write_bytes(gzip.compress(text))
    small, labels = open_source("data.svm", access=Access.unrestricted(tmp_path)).read(50, 90)
    packed = open_source("data.svm.gz", access=Access.unrestricted(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(data_file, "LARGE_BYTES", 1)
    monkeypatch.setattr(svmlight_file, "BLOCK_BYTES", 500)
    large = open_source("data.svm", access=Access.unrestricted(tmp_path))
    assert (small.shape[1], packed.features, large.features) == (9, 9, 9)
    for source in (packed, large):
        x, y = source.read(50, 90)
        assert (x != small).nnz == 0
        assert y.tolist() == labels.tolist()
    assert [*(tmp_path / "paramserver" / "tables").iterdir()]


def test_a_file_without_any_feature_is_refused(tmp_path):
    (tmp_path / "data.svm").write_text("1\n0\n")
    with pytest.raises(DataError, match="no row has a feature"):
        open_source("data.svm", access=Access.unrestricted(tmp_path))


def test_features_are_widened_with_zeros_and_narrowed_by_dropping(tmp_path):
    (tmp_path / "data.svm").write_text("1 1:1 3:3\n")
    x, _ = open_source("data.svm", access=Access.unrestricted(tmp_path)).read(0, 1)
    assert with_features(x, 5).toarray().tolist() == [[1, 0, 3, 0, 0]]
    assert with_features(x, 2).toarray().tolist() == [[1, 0]]


def test_missing_scipy_is_explained(tmp_path, monkeypatch):
    (tmp_path / "data.svm").write_text("1 1:1\n")
    monkeypatch.setitem(sys.modules, "scipy.sparse", None)
    with pytest.raises(DataError, match=r"pip install 'paramserver\[sparse\]'"):
        open_source("data.svm", access=Access.unrestricted(tmp_path)).read(0, 1)


def test_test_data_use_the_same_index_base_as_training_data(tmp_path):
    (tmp_path / "train.svm").write_text("1 0:5 2:7\n")
    (tmp_path / "test.svm").write_text("1 1:6\n")
    train = open_source("train.svm", access=Access.unrestricted(tmp_path))
    test = open_source("test.svm", access=Access.unrestricted(tmp_path), known=train.known)
    assert with_features(test.read(0, 1)[0], train.features).toarray().tolist() == [[0, 6, 0]]
    with pytest.raises(DataError, match="a row has the index 0, but the indices of the training data count from 1"):
        open_source(
            "train.svm",
            access=Access.unrestricted(tmp_path),
            known=open_source("test.svm", access=Access.unrestricted(tmp_path)).known,
        )
