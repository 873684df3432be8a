"""Writes the parameters to files."""

from __future__ import annotations

import shutil
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
from numpy.typing import NDArray

from paramserver.wire.errors import RequestError
from paramserver.wire.new_files import atomically

#: With less free space than this, a disk counts as full: a process may not even start.
_FULL_BYTES = 1 << 16


def is_full(folder: Path) -> bool:
    """Return whether the disk of a directory is full."""
    try:
        return shutil.disk_usage(folder).free < _FULL_BYTES
    except OSError:
        return False


def check_format(path: Path) -> None:
    """Check that `write_theta` knows the file extension.

    Raises:
        RequestError: if it does not.
    """
    if path.suffix not in _FORMATS:
        raise RequestError(f"{path}: unknown file extension {path.suffix!r}; allowed are {' and '.join(_FORMATS)}")


def write_theta(path: Path, theta: Mapping[str, NDArray[Any]]) -> None:
    """Write named tensors as `.npz` or `.safetensors`, by the extension of `path`. The same θ gives the same bytes.

    Raises:
        RequestError: if the extension is unknown or the file cannot be written.
    """
    check_format(path)
    try:
        with atomically(path) as file:
            _FORMATS[path.suffix](file, theta)
    except OSError as error:
        raise RequestError(f"{path}: cannot be written: {error.strerror or error}") from None


def _write_npz(file: BinaryIO, theta: Mapping[str, NDArray[Any]]) -> None:
    # np.savez takes names as keyword arguments and so does not allow a tensor named "file".
    with zipfile.ZipFile(file, "w") as archive:
        for name, values in theta.items():
            with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                np.lib.format.write_array(member, values, allow_pickle=False)


def _write_safetensors(file: BinaryIO, theta: Mapping[str, NDArray[Any]]) -> None:
    from safetensors import SafetensorError
    from safetensors.numpy import save_file

    try:
        # Writing to the open file would need three times the memory.
        save_file({name: np.asarray(values, order="C") for name, values in theta.items()}, file.name)
    except SafetensorError as error:
        raise OSError(str(error)) from None


_FORMATS = {".npz": _write_npz, ".safetensors": _write_safetensors}
