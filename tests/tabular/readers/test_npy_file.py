import zipfile

import numpy as np
import pytest

from paramserver.models.loading.access import Access
from paramserver.tabular.readers.formats import open_source
from paramserver.wire.errors import DataError

X = np.random.default_rng(0).standard_normal((20, 3)).astype(np.float32)
Y = np.arange(20)


def mapped(array):
    while array is not None and not isinstance(array, np.memmap):
        array = array.base
    return array is not None


@pytest.mark.parametrize(("label", "column"), [("", 2), ("-1", 2), ("0", 0), ("1", 1)])
@pytest.mark.parametrize("order", ["C", "F"])
def test_the_label_of_a_table_is_a_column(tmp_path, label, column, order):
    np.save(tmp_path / "table.npy", np.asarray(X, order=order))
    x, y = open_source("table.npy", label, Access.unrestricted(tmp_path)).read(5, 9)
    np.testing.assert_array_equal(x, np.delete(X, column, axis=1)[5:9])
    np.testing.assert_array_equal(y, X[5:9, column])


def test_the_labels_may_be_another_file_and_images_are_flattened(tmp_path):
    np.save(tmp_path / "x.npy", np.arange(24, dtype=np.uint8).reshape(2, 3, 4))
    np.save(tmp_path / "y.npy", np.array([[7], [8]]))
    source = open_source("x.npy", "y.npy", Access.unrestricted(tmp_path))
    assert source.features == 12
    x, y = source.read(1, 2)
    assert x.tolist() == [list(range(12, 24))]
    assert y.tolist() == [8]
    assert mapped(x)


@pytest.mark.parametrize("label", ["", "0"])
def test_a_table_is_memory_mapped(tmp_path, label):
    np.save(tmp_path / "table.npy", X)
    assert mapped(open_source("table.npy", label, Access.unrestricted(tmp_path)).read(0, 20)[0])


@pytest.mark.parametrize("save", [np.savez, np.savez_compressed])
def test_the_arrays_of_an_archive_are_read(tmp_path, save):
    save(tmp_path / "data.npz", other=np.arange(100), x=np.asfortranarray(X), y=Y)
    x, y = open_source("data.npz", access=Access.unrestricted(tmp_path)).read(3, 11)
    np.testing.assert_array_equal(x, X[3:11])
    np.testing.assert_array_equal(y, Y[3:11])


def test_the_label_names_the_array_of_labels_in_an_archive(tmp_path):
    np.savez(tmp_path / "data.npz", x=X, y=Y, other=Y + 1)
    assert open_source("data.npz", "other", Access.unrestricted(tmp_path)).read(0, 1)[1].tolist() == [1]
    with pytest.raises(DataError, match=r"no array 'othr', did you mean 'other'\? Arrays: x, y, other"):
        open_source("data.npz", "othr", Access.unrestricted(tmp_path))


@pytest.mark.parametrize(
    ("arrays", "message"),
    [
        ({"x": X, "y": Y[:5]}, "x has 20 rows but there are 5 labels"),
        ({"x": X[:, 0], "y": Y}, r"x: shape \(20,\)"),
        ({"x": X, "y": np.zeros((20, 2, 2))}, r"y: shape \(20, 2, 2\)"),
        ({"x": X.astype(complex), "y": Y}, "x: complex128 found"),
        ({"x": X[:0], "y": Y[:0]}, "there are no rows"),
        ({"x": X[:, :0], "y": Y}, r"x: shape \(20, 0\)"),
        ({"x": X.astype(object), "y": Y}, "not a readable"),
        ({"features": X, "y": Y}, "no array 'x'. Arrays: features, y"),
    ],
)
def test_arrays_that_are_not_examples_are_refused(tmp_path, arrays, message):
    np.savez(tmp_path / "data.npz", **arrays)
    with pytest.raises(DataError, match=message):
        open_source("data.npz", access=Access.unrestricted(tmp_path))


@pytest.mark.parametrize(
    ("write", "name", "label", "message"),
    [
        (lambda path: path.write_bytes(b"junk"), "a.npy", "", "not a readable .npy file"),
        (lambda path: path.write_bytes(b""), "a.npy", "", "not a readable .npy file"),
        (lambda path: path.write_bytes(b"junk"), "a.npz", "", "not a readable .npz file"),
        (lambda path: np.save(path, X.astype(object), allow_pickle=True), "a.npy", "", "not a readable .npy file"),
        (lambda path: np.save(path, Y), "a.npy", "", r"shape \(20,\) found"),
        (lambda path: np.save(path, X), "a.npy", "y", "no column 'y' for `label`. Columns: 0, 1, 2"),
        (lambda path: np.save(path, X), "a.npy", "no.npy", "no such label file"),
        (lambda path: np.save(path, X[:, :1]), "a.npy", "", "no feature besides the label"),
    ],
)
def test_invalid_files_are_named_in_the_error(tmp_path, write, name, label, message):
    write(tmp_path / name)
    with pytest.raises(DataError, match=message):
        open_source(name, label, Access.unrestricted(tmp_path))


def test_a_truncated_file_is_refused(tmp_path):
    np.save(tmp_path / "a.npy", X)
    content = (tmp_path / "a.npy").read_bytes()
    (tmp_path / "a.npy").write_bytes(content[:-8])
    with pytest.raises(DataError, match=r"not a readable \.npy file"):
        open_source("a.npy", access=Access.unrestricted(tmp_path))


def test_an_archive_member_with_a_false_shape_is_refused(tmp_path):
    np.save(tmp_path / "x.npy", X)
    lying = (tmp_path / "x.npy").read_bytes().replace(b"(20, 3)", b"(99, 9)")
    np.save(tmp_path / "y.npy", Y)
    with zipfile.ZipFile(tmp_path / "data.npz", "w") as archive:
        archive.write(tmp_path / "y.npy", "y.npy")
        archive.writestr("x.npy", lying)
    with pytest.raises(DataError):
        open_source("data.npz", access=Access.unrestricted(tmp_path))
