"""A table folder may be untrusted, so the indices in it must never point outside an array."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy.lib import format as npy_format
from numpy.typing import NDArray
from scipy.sparse import csr_array

from paramserver.tabular.columns.column_roles import ColumnChoice
from paramserver.tabular.readers.formats import open_source
from paramserver.tabular.readers.memory import open_table, write_table
from paramserver.tabular.readers.npy_folder import open_saved, save
from paramserver.tabular.source import Rows, Source
from paramserver.wire.errors import DataError

Change = Callable[[NDArray[Any]], NDArray[Any]]


@pytest.fixture
def table(tmp_path: Path) -> Path:
    return Path(write_table(tmp_path / "table", open_table("table", (csr_array(np.eye(4, 5)), np.arange(4.0)))))


def first(value: int) -> Change:
    return lambda array: np.concatenate([[value], array[1:]]).astype(array.dtype)


@pytest.mark.parametrize(
    ("array", "change"),
    [
        ("indices", first(5)),
        ("indices", first(2**30)),
        ("indices", first(-1)),
        ("indices", lambda array: array.astype(">i4")),
        ("indices", lambda array: array[1:]),
        ("starts", lambda array: array[::-1].copy()),
        ("starts", lambda array: array * 2**40),
        ("starts", first(-8)),
        ("starts", lambda array: array[[0, 3, 1, 4, 4]]),
        ("starts", lambda array: array.astype(float)),
    ],
)
def test_an_index_out_of_bounds_is_refused(table: Path, array: str, change: Change) -> None:
    path = table / f"{array}.npy"
    np.save(path, change(np.load(path)))
    with pytest.raises(DataError, match=r"is damaged: .*do not fit together"):
        open_source(str(table))


@pytest.mark.parametrize("array", ["values", "indices", "starts", "y"])
@pytest.mark.parametrize(("dtype", "shape"), [("|O", 4), ("i4,i4", 4), ("f8", -4), ("f8", 2**61 + 4), ("f8", "4")])
def test_only_numbers_of_the_right_size_are_read(table: Path, array: str, dtype: str, shape: Any) -> None:
    with (table / f"{array}.npy").open("r+b") as file:
        header = {"descr": dtype, "fortran_order": False, "shape": (shape,)}
        npy_format.write_array_header_1_0(file, header)
    with pytest.raises(DataError):
        open_source(str(table))


def test_a_missing_part_is_named(table: Path) -> None:
    (table / "indices.npy").unlink()
    with pytest.raises(DataError, match=r"damaged: .*indices"):
        open_source(str(table))


def test_the_first_block_may_have_no_stored_values(tmp_path: Path) -> None:
    x = np.zeros((5, 3))
    x[2:] = np.eye(3)
    blocks = [Rows(csr_array(x[start:stop]), np.ones(stop - start)) for start, stop in ((0, 2), (2, 4), (4, 5))]
    save(tmp_path, blocks, lambda _: Source("x", csr_array(x), np.ones(5)))
    assert open_saved("x", tmp_path, ColumnChoice()).read(0, 5)[0].toarray().tolist() == x.tolist()
