"""Fashion-MNIST as data sources. Debian has it as dataset-fashion-mnist."""

from __future__ import annotations

import gzip
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

FOLDER = Path("/usr/share/datasets/fashion-mnist")
AVAILABLE = FOLDER.is_dir()


@lru_cache(maxsize=1)
def train() -> tuple[NDArray[Any], NDArray[Any]]:
    """Return 60,000 images of 28 × 28 pixels, float32 in [0, 1], and their classes."""
    return _read("train")


@lru_cache(maxsize=1)
def test() -> tuple[NDArray[Any], NDArray[Any]]:
    """Return 10,000 images and their classes."""
    return _read("t10k")


def _read(part: str) -> tuple[NDArray[Any], NDArray[Any]]:
    images = _values(f"{part}-images-idx3-ubyte.gz", axes=3).reshape(-1, 28 * 28)
    return images.astype(np.float32) / np.float32(255), _values(f"{part}-labels-idx1-ubyte.gz", axes=1)


def _values(name: str, axes: int) -> NDArray[np.uint8]:
    """Return the bytes of an idx file. Its header has four bytes for the type, and four for the size of each axis."""
    return np.frombuffer(gzip.decompress((FOLDER / name).read_bytes()), np.uint8, offset=4 + 4 * axes)
