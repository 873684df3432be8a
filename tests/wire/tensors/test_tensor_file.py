"""Our safetensors files agree with those of the library, and malformed ones are refused."""

from __future__ import annotations

import json
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load, save

from paramserver.wire.tensors.tensor_file import file_pieces, make_header, view_tensors

TENSORS = {
    "odd": np.arange(3, dtype=np.float32),
    "flags": np.array([True, False, True]),
    "keys": np.array([-5, 7]),
    "scalar": np.array(2.5),
    "empty": np.zeros((0, 4), np.float16),
    "matrix": np.arange(6, dtype=np.int16).reshape(2, 3),
}


def plain(tensors: dict[str, Any]) -> dict[str, Any]:
    return {name: (values.dtype.name, values.shape, values.tolist()) for name, values in tensors.items()}


def test_the_library_reads_our_files() -> None:
    tensors = TENSORS | {"transposed": TENSORS["matrix"].T, "big-endian": np.arange(3, dtype=">f8")}
    header = make_header(tensors, {"a": "b"})
    data = b"".join(file_pieces(header, tensors))
    assert len(data) == header.file_bytes
    assert plain(load(data)) == plain(tensors)
    assert all(offset % tensors[name].itemsize == 0 for name, offset in header.offsets.items())


def test_we_read_the_files_of_the_library() -> None:
    tensors, metadata = view_tensors(save(TENSORS, {"a": "b"}))
    assert (plain(tensors), metadata) == (plain(TENSORS), {"a": "b"})


@pytest.mark.parametrize(
    "header",
    [
        [],
        {"t": 1},
        {"t": {"dtype": "BF16", "shape": [4], "data_offsets": [0, 8]}},
        {"t": {"dtype": "F32", "shape": [-1], "data_offsets": [0, 8]}},
        {"t": {"dtype": "F32", "shape": [2.0], "data_offsets": [0, 8]}},
        {"t": {"dtype": "F32", "shape": [2**40], "data_offsets": [0, 2**42]}},
        {"t": {"dtype": "F32", "shape": [1], "data_offsets": [0, 4]}},
        {"t": {"dtype": "F32", "shape": [1], "data_offsets": [4, 8]}},
        {name: {"dtype": "F32", "shape": [2], "data_offsets": [0, 8]} for name in "ab"},
    ],
)
def test_a_malformed_file_is_refused(header: Any) -> None:
    text = json.dumps(header).encode()
    with pytest.raises(ValueError, match=r"tensor|header"):
        view_tensors(len(text).to_bytes(8, "little") + text + bytes(8))
