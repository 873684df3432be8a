"""Reads files of arrays: .npy and .npz of numpy, and idx of MNIST, which can be compressed."""

from __future__ import annotations

import math
import struct
import zipfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.files.cache import entry
from paramserver.models.loading.access import Access
from paramserver.models.loading.error_text import detail
from paramserver.tabular.columns.column_roles import Choice
from paramserver.tabular.readers.memory import MemoryReader
from paramserver.tabular.readers.npy_folder import LARGE_BYTES
from paramserver.tabular.readers.text.streams import open_decompressed, read_from
from paramserver.tabular.source import ArraySource, LazySource, place_in
from paramserver.wire.errors import DataError, did_you_mean

#: Value types by the third byte of the file.
DTYPES = {0x08: ">u1", 0x09: ">i1", 0x0B: ">i2", 0x0C: ">i4", 0x0D: ">f4", 0x0E: ">f8"}


def open_npy(path: Path, access: Access, choice: Choice) -> ArraySource:
    """Return a .npy file as a source; its label is a column of it (default: the last) or another .npy file.

    Raises:
        DataError: if a file is missing or malformed, or a column does not exist.
    """
    table = _load(path)
    if not choice.label.endswith(".npy"):
        return MemoryReader(str(path), choice).source(table)
    labels = access.data_path(choice.label)
    if not labels.is_file():
        raise DataError(f"{path}: no such label file: {labels}")
    source = MemoryReader(str(path), choice).source((table, _load(labels)))
    source.label = labels.name
    return source


def open_npz(path: Path, choice: Choice) -> ArraySource:
    """Return the arrays `x` and `y` of a .npz file as a source; the label is the name of `y`.

    A large file is unpacked once on each machine, so that all workers can memory-map its arrays.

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
            arrays = _unpacked(path, wanted) or [archive[name] for name in wanted]
    except (zipfile.BadZipFile, ValueError, OSError, EOFError) as error:
        raise DataError(f"{path}: not a readable .npz file: {detail(error)}") from None
    source = MemoryReader(str(path), choice).source(tuple(arrays) if choice.has_label else arrays[0])
    source.label = label
    return source


def _unpacked(path: Path, names: Sequence[str]) -> list[NDArray[Any]]:
    """Return arrays of a large archive from the cache; [] if it is small, or the cache cannot be written."""
    state = path.stat()
    if state.st_size < LARGE_BYTES:
        return []

    def unpack(folder: Path) -> None:
        with zipfile.ZipFile(path) as archive:
            archive.extractall(folder, [f"{name}.npy" for name in names])

    with suppress(OSError):
        folder = entry(str(path.resolve()), (state.st_size, state.st_mtime_ns, names), unpack)
        return [_load(folder / f"{name}.npy") for name in names]
    return []


def _load(path: Path) -> NDArray[Any]:
    try:
        array: NDArray[Any] = np.load(path, mmap_mode="r", allow_pickle=False)
    except (ValueError, OSError, EOFError) as error:
        hint = "; save numbers with array.astype(float)" if "allow_pickle" in str(error) else ""
        raise DataError(f"{path}: not a readable .npy file: {detail(error)}{hint}") from None
    return array


class IdxSource(LazySource):
    """A pair of idx files as a source: images and their labels.

    Bytes are scaled from 0 … 255 to float32 in [0, 1]; other types are not changed. `choice.label` names the file
    of labels. By default, it has the same name as the images, but `labels` replaces `images`, and `idx1` replaces
    `idx3`.

    Raises:
        DataError: if a file is missing or malformed, or the numbers of images and labels differ.
    """

    def __init__(self, path: Path, choice: Choice, access: Access) -> None:
        self.place = place_in(str(path))
        beside = path.absolute().with_name(path.name.replace("images", "labels").replace("idx3", "idx1"))
        labels = access.data_path(choice.label or str(beside))
        if labels == path.absolute() or not labels.is_file():
            raise DataError(f"{path}: there are no labels in {labels}: set `label`")
        self._images, self._labels = read_idx(path), read_idx(labels)
        self._name, self.label, self._allow_missing = str(path), labels.name, choice.allow_missing
        self.rows = len(self._images)
        if len(self._labels) != self.rows:
            raise DataError(f"{path}: {self.rows} rows, but {labels} has {len(self._labels)} labels")
        self._sample(1)

    def _part(self, start: int, stop: int) -> ArraySource:
        x = self._images[start:stop]
        if x.dtype == np.uint8:
            x = x.astype(np.float32) / np.float32(255)
        return ArraySource(self._name, x, self._labels[start:stop], label=self.label, allow_missing=self._allow_missing)


def read_idx(path: Path) -> NDArray[Any]:
    """Return the array of an idx file.

    Raises:
        DataError: if the file is malformed.
    """
    with open_decompressed(path) as file:
        content = read_from(file, -1, path)
    zeros, code, axes = struct.unpack(">HBB", content[:4].ljust(4, b"\0"))
    if zeros or code not in DTYPES or not axes:
        raise DataError(f"{path}: not an idx file: it does not start with two zeros, a type and a rank")
    begin, dtype = 4 + 4 * axes, np.dtype(DTYPES[code])
    shape = np.frombuffer(content[4:begin].ljust(4 * axes, b"\0"), ">u4").tolist()
    if len(content) != begin + math.prod(shape) * dtype.itemsize:
        raise DataError(f"{path}: {len(content)} bytes found, which do not fit its shape {shape}")
    return np.frombuffer(content, dtype, offset=begin).reshape(shape).astype(dtype.newbyteorder("="), copy=False)
