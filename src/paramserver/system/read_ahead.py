"""Asks the system to read parts of a memory-mapped file before they are used."""

from __future__ import annotations

import mmap
import sys
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.lib.array_utils import byte_bounds
from numpy.typing import NDArray


def read_ahead(view: NDArray[Any]) -> None:
    """Start to read exactly the bytes of a slice. This does nothing on Windows, or if the array is not mapped.

    Otherwise, each page fault would read a fixed amount around its page, which may be megabytes.
    """
    mapping: Any = view
    while isinstance(mapping, np.ndarray):
        mapping = mapping.base
    is_by_rows = view.strides[0] == max(view.strides)
    if sys.platform != "win32" and isinstance(mapping, mmap.mmap) and view.size and is_by_rows:
        origin, _ = byte_bounds(np.frombuffer(mapping, np.uint8))
        start, stop = byte_bounds(view)
        start -= start % mmap.PAGESIZE
        with suppress(OSError):
            mapping.madvise(mmap.MADV_WILLNEED, start - origin, stop - start)
