"""Reads idx files, the format of MNIST: a big-endian header with the shape, then the values. They can be compressed."""

from __future__ import annotations

import math
import struct
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.data.files.compressed import open_decompressed, read_from
from paramserver.data.source import ArraySource, LazySource, place_in
from paramserver.data.tables.column_roles import Choice
from paramserver.data.user.access import data_path
from paramserver.wire.errors import DataError

#: Value types by the third byte of the file.
DTYPES = {0x08: ">u1", 0x09: ">i1", 0x0B: ">i2", 0x0C: ">i4", 0x0D: ">f4", 0x0E: ">f8"}


class IdxSource(LazySource):
    """A pair of idx files as a source: images and their labels.

    Bytes are scaled from 0 … 255 to float32 in [0, 1]; other types are not changed. `choice.label` names the file
    of labels. By default, it has the same name as the images, but `labels` replaces `images`, and `idx1` replaces
    `idx3`.

    Raises:
        DataError: if a file is missing or malformed, or the numbers of images and labels differ.
    """

    def __init__(self, path: Path, choice: Choice, base: Path | None) -> None:
        self.place = place_in(str(path))
        beside = path.absolute().with_name(path.name.replace("images", "labels").replace("idx3", "idx1"))
        labels = data_path(base, choice.label or str(beside))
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
