"""Stores a source as a folder of .npy files, which workers memory-map. Large tables are cached in this form."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import IO, Any

import numpy as np
from google.protobuf.json_format import MessageToDict, ParseDict, ParseError
from numpy.lib import format as npy_format
from numpy.typing import NDArray

from paramserver.models.files.locations import DESCRIPTION
from paramserver.models.loading.error_text import safe_error_text
from paramserver.tabular.columns.column_roles import ColumnChoice
from paramserver.tabular.source import COLUMN_ATTRIBUTES, Rows, Source
from paramserver.tabular.sparse import mapped_csr
from paramserver.wire.errors import DataError

#: What reading a damaged folder can raise.
_DAMAGE = OSError, LookupError, ValueError, TypeError, AttributeError, ArithmeticError, RecursionError, ParseError


def save(folder: Path, blocks: Iterable[Rows], describe: Callable[[Rows], Source]) -> None:
    """Write a table to a folder. A folder without `paramserver-table.json` is incomplete.

    Args:
        folder: is created if necessary.
        blocks: the rows. All blocks must have the same types and columns.
        describe: returns a source that describes the columns. It is called last, with the first block.
    """
    folder.mkdir(parents=True, exist_ok=True)
    files: dict[str, IO[bytes]] = {}
    #: The headers of the files. Numpy leaves space in them, so that the number of rows can grow.
    headers: dict[str, dict[str, Any]] = {}
    first = None
    stored = 0
    with ExitStack() as stack:
        for rows in blocks:
            first = first or rows
            x, y, weights = rows
            parts = {"y": y} if weights is None else {"y": y, "weights": weights}
            if isinstance(x, np.ndarray):
                parts["x"] = x
            else:
                starts = x.indptr.astype(np.int64) + stored
                # Only the first block also writes the start of its first row.
                parts |= {"values": x.data, "indices": x.indices, "starts": starts[1:] if files else starts}
                stored += len(x.data)
            for name, values in parts.items():
                if name not in files:
                    files[name] = stack.enter_context((folder / f"{name}.npy").open("wb"))
                    headers[name] = {"descr": values.dtype.str, "fortran_order": False, "shape": (0, *values.shape[1:])}
                    npy_format.write_array_header_1_0(files[name], headers[name])
                files[name].write(np.ascontiguousarray(values).data)
                count, *others = headers[name]["shape"]
                headers[name]["shape"] = count + len(values), *others
        for name, file in files.items():
            file.seek(0)
            npy_format.write_array_header_1_0(file, headers[name])
    assert first is not None
    source = describe(first)
    about = {each: getattr(source, each) for each in COLUMN_ATTRIBUTES} | {"categories": {**source.categories}}
    description = {"features": source.features, "about": about, "layout": MessageToDict(source.layout)}
    (folder / DESCRIPTION).write_text(json.dumps(description), encoding="utf-8")


def open_saved(name: str, folder: Path, choice: ColumnChoice) -> Source:
    """Return a table that `save` has written, memory-mapped.

    `name` is the source for error messages. Only `allow_missing` of `choice` is used.

    Raises:
        DataError: if it is damaged.
    """
    try:
        saved = json.loads((folder / DESCRIPTION).read_text(encoding="utf-8"))
        with np.errstate(over="raise"):
            # Other users may have written wrong sizes.
            arrays = {path.stem: np.load(path, mmap_mode="r") for path in folder.glob("*.npy")}
        x = arrays.get("x")
        if x is None:
            sparse = arrays["values"], arrays["indices"], arrays["starts"], saved["features"]
            _check_sparse(*sparse)
            x = mapped_csr(*sparse)
        source = Source(name, x, arrays["y"], weights=arrays.get("weights"), allow_missing=choice.allow_missing)
        for attribute in COLUMN_ATTRIBUTES:
            value = saved["about"][attribute]
            setattr(source, attribute, tuple(value) if isinstance(value, list) else value)
        source.categories = {int(column): categories for column, categories in source.categories.items()}
        ParseDict(saved["layout"], source.layout)
    except _DAMAGE as error:
        raise DataError(f"{name}: {DESCRIPTION} or an array is damaged: {safe_error_text(error)}") from None
    return source


def _check_sparse(values: NDArray[Any], indices: NDArray[Any], starts: NDArray[Any], features: int) -> None:
    """Check the numbers that compiled loops use as indices of arrays, because these loops do not check them."""
    is_fit: Any = values.ndim == starts.ndim == 1 and values.shape == indices.shape
    is_fit = is_fit and {indices.dtype, starts.dtype} <= {np.dtype(np.int32), np.dtype(np.int64)}
    is_fit = is_fit and starts[0] == 0 and starts[-1] == len(values) and (starts[1:] >= starts[:-1]).all()
    if not is_fit or (len(indices) and not 0 <= indices.min() <= indices.max() < features):
        raise ValueError("the arrays of its sparse rows do not fit together")
