import stat
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from paramserver.models.files.saved_files import write_theta
from paramserver.wire.errors import RequestError

#: Names that collide with a parameter of np.savez, a folder, and a non-ASCII one.
THETA = {"file": np.arange(6.0).reshape(2, 3), "layer/0": np.float32([1, 2]), "β": np.array(3.0)}


def test_both_formats_give_back_the_same_tensors(tmp_path: Path) -> None:
    for name in ("theta.npz", "theta.safetensors"):
        write_theta(tmp_path / name, THETA)
    with np.load(tmp_path / "theta.npz", allow_pickle=False) as archive:
        from_npz = dict(archive)
    for loaded in (from_npz, load_file(tmp_path / "theta.safetensors")):
        assert loaded.keys() == THETA.keys()
        for name, values in THETA.items():
            assert loaded[name].dtype == values.dtype
            np.testing.assert_array_equal(loaded[name], values, strict=True)


@pytest.mark.parametrize("name", ["theta.npz", "theta.safetensors"])
def test_the_same_parameters_give_the_same_bytes_with_ordinary_permissions(tmp_path: Path, name: str) -> None:
    (tmp_path / "plain").touch()
    write_theta(tmp_path / name, THETA)
    first = (tmp_path / name).read_bytes()
    write_theta(tmp_path / name, THETA)
    assert (tmp_path / name).read_bytes() == first
    assert stat.S_IMODE((tmp_path / name).stat().st_mode) == stat.S_IMODE((tmp_path / "plain").stat().st_mode)


@pytest.mark.parametrize("name", ["theta.pkl", "theta", "missing/theta.npz"])
def test_an_unwritable_file_is_a_request_error(tmp_path: Path, name: str) -> None:
    with pytest.raises(RequestError, match=name):
        write_theta(tmp_path / name, THETA)
    assert list(tmp_path.iterdir()) == []
