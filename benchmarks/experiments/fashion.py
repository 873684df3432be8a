"""Fashion-MNIST as data sources. Debian has it as dataset-fashion-mnist."""

from __future__ import annotations

from functools import lru_cache
from pathlib import Path
from typing import Any

from numpy.typing import NDArray

from benchmarks.accuracy import read_images

FOLDER = Path("/usr/share/datasets/fashion-mnist")
AVAILABLE = FOLDER.is_dir()


@lru_cache(maxsize=1)
def train() -> tuple[NDArray[Any], NDArray[Any]]:
    """Return 60,000 images of 28 × 28 pixels, float32 in [0, 1], and their classes."""
    return read_images(FOLDER, "train")


@lru_cache(maxsize=1)
def test() -> tuple[NDArray[Any], NDArray[Any]]:
    """Return 10,000 images and their classes."""
    return read_images(FOLDER, "t10k")
