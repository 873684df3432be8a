import gzip
import struct
from pathlib import Path

import numpy as np
import pytest

from paramserver.models.loading.access import Access
from paramserver.tabular.readers.formats import open_source
from paramserver.wire.errors import DataError

IMAGES = np.random.default_rng(0).integers(0, 256, (10, 4, 3), dtype=np.uint8)
LABELS = np.arange(10, dtype=np.uint8)
CODES = {"uint8": 8, "int8": 9, "int16": 11, "int32": 12, "float32": 13, "float64": 14}


def idx(array):
    shape = struct.pack(f">HBB{array.ndim}I", 0, CODES[array.dtype.name], array.ndim, *array.shape)
    return shape + array.astype(array.dtype.newbyteorder(">")).tobytes()


@pytest.fixture(params=["", ".gz"])
def pair(tmp_path, request):
    pack = gzip.compress if request.param else bytes
    (tmp_path / f"train-images-idx3-ubyte{request.param}").write_bytes(pack(idx(IMAGES)))
    (tmp_path / f"train-labels-idx1-ubyte{request.param}").write_bytes(pack(idx(LABELS)))
    return tmp_path / f"train-images-idx3-ubyte{request.param}"


def test_images_are_flattened_and_scaled_and_the_labels_found_by_name(pair):
    source = open_source(str(pair))
    assert (source.rows, source.features, source.shape) == (10, 12, (4, 3))
    x, y = source.read(3, 8)
    assert x.dtype == np.float32
    np.testing.assert_array_equal(x, IMAGES[3:8].reshape(5, 12).astype(np.float32) / np.float32(255))
    np.testing.assert_array_equal(y, LABELS[3:8])


def test_a_truncated_file_is_refused(pair):
    if pair.suffix == ".gz":
        pair.write_bytes(gzip.compress(idx(IMAGES)[:-12]))
    else:
        pair.write_bytes(pair.read_bytes()[:-12])
    with pytest.raises(DataError, match=r"124 bytes found, which do not fit its shape \[10, 4, 3\]"):
        open_source(str(pair))


@pytest.mark.parametrize("dtype", ["int8", "int16", "int32", "float32", "float64"])
def test_values_that_are_not_bytes_keep_their_type_and_size(tmp_path, dtype):
    values = np.array([[1, -2], [3, 100]], dtype=dtype)
    (tmp_path / "x.idx").write_bytes(idx(values))
    (tmp_path / "y.idx").write_bytes(idx(LABELS[:2]))
    x, _ = open_source("x.idx", "y.idx", Access.unrestricted(tmp_path)).read(0, 2)
    assert x.dtype == dtype
    np.testing.assert_array_equal(x, values)


def test_a_missing_label_file_is_named(pair):
    labels = Path(str(pair).replace("images", "labels").replace("idx3", "idx1"))
    labels.unlink()
    with pytest.raises(DataError, match=rf"no labels in .*{labels.stem}.*: set `label`"):
        open_source(str(pair))
    pair.rename(pair.with_name("pixels"))
    with pytest.raises(DataError, match=r"no labels in .*pixels: set `label`"):
        open_source(str(pair.with_name("pixels")))


@pytest.mark.parametrize(
    ("images", "labels", "message"),
    [
        (idx(IMAGES), idx(LABELS[:9]), "10 rows, but .* has 9 labels"),
        (idx(LABELS), idx(LABELS), r"x: shape \(1,\) found"),
        (idx(IMAGES), idx(IMAGES), r"y: shape \(1, 4, 3\) found"),
        (idx(IMAGES[:0]), idx(LABELS[:0]), "there are no rows"),
        (idx(IMAGES), b"\0\0\x08", "3 bytes found|not an idx file"),
        (idx(IMAGES), b"\0\0\x07\x01\0\0\0\0", "not an idx file"),
        (gzip.compress(idx(IMAGES), mtime=0), b"\x1f\x8bjunk", "cannot be read"),
    ],
)
def test_malformed_files_are_refused(tmp_path, images, labels, message):
    (tmp_path / "images-idx3").write_bytes(images)
    (tmp_path / "labels-idx1").write_bytes(labels)
    with pytest.raises(DataError, match=message):
        open_source("images-idx3", access=Access.unrestricted(tmp_path))


def test_the_debian_package_of_fashion_mnist_is_read():
    folder = Path("/usr/share/datasets/fashion-mnist")
    if not folder.is_dir():
        pytest.skip("needs the Debian package dataset-fashion-mnist")
    source = open_source("t10k-images-idx3-ubyte.gz", access=Access.unrestricted(folder))
    assert (source.rows, source.features) == (10000, 784)
    x, y = source.read(0, 1000)
    assert (x.min(), x.max()) == (0, 1)
    assert set(y) == set(range(10))
