"""Reads numpy's .npy and .npz files."""

from __future__ import annotations

import zipfile
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.loading.access import Access
from paramserver.models.loading.error_text import safe_error_text
from paramserver.tabular.columns.column_roles import ColumnChoice
from paramserver.tabular.readers.memory import as_source
from paramserver.tabular.source import Source
from paramserver.wire.errors import DataError, did_you_mean


def open_npy(path: Path, access: Access, choice: ColumnChoice) -> Source:
    """Return a .npy file as a source; its label is a column of it (default: the last) or another .npy file.

    Raises:
        DataError: if a file is missing or malformed, or a column does not exist.
    """
    table = _load(path)
    if not choice.label.endswith(".npy"):
        return as_source(str(path), table, choice)
    labels = access.data_path(choice.label)
    if not labels.is_file():
        raise DataError(f"{path}: no such label file: {labels}")
    source = as_source(str(path), (table, _load(labels)), choice)
    source.label = labels.name
    return source


def open_npz(path: Path, choice: ColumnChoice) -> Source:
    """Return the arrays `x` and `y` of a .npz file as a source; the label is the name of `y`.

    Every worker holds the arrays in memory. Large arrays belong in .npy files, which are memory-mapped.

    Raises:
        DataError: if the file is malformed or an array is missing.
    """
    label = choice.label or "y"
    wanted = ["x", label] if choice.has_label else ["x"]
    try:
        with np.load(path) as archive:
            if missing := [name for name in wanted if name not in archive.files]:
                hint = did_you_mean(missing[0], archive.files) or "."
                raise DataError(f"{path}: no array {missing[0]!r}{hint} Arrays: {', '.join(archive.files)}")
            arrays = [archive[name] for name in wanted]
    except (zipfile.BadZipFile, ValueError, OSError, EOFError) as error:
        raise DataError(f"{path}: not a readable .npz file: {safe_error_text(error)}") from None
    source = as_source(str(path), tuple(arrays) if choice.has_label else arrays[0], choice)
    source.label = label
    return source


def _load(path: Path) -> NDArray[Any]:
    try:
        array: NDArray[Any] = np.load(path, mmap_mode="r", allow_pickle=False)
    except (ValueError, OSError, EOFError) as error:
        hint = "; save numbers with array.astype(float)" if "allow_pickle" in str(error) else ""
        raise DataError(f"{path}: not a readable .npy file: {safe_error_text(error)}{hint}") from None
    return array
