"""Settings of the BLAS library in a process that computes gradients."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, lru_cache
from typing import Any

import numpy as np
from threadpoolctl import ThreadpoolController

#: Guards the two values below.
_lock = threading.Lock()
#: Number of open `single_threaded_blas` blocks, and the limit that the first one has set.
_blocks = 0
_limit: Any = None


@contextmanager
def single_threaded_blas() -> Iterator[None]:
    """Limit BLAS to one thread in this block.

    With more threads, the order of additions and so the last bits would depend on the number of cores.

    The limit applies to the whole process, in which several threads may train at once. So only the last block to end
    restores the program's own setting.
    """
    global _blocks, _limit
    with _lock:
        if not _blocks:
            _limit = _controller(len(sys.modules)).limit(limits=1)
            _map_prefetched_pages()
        _blocks += 1
    try:
        yield
    finally:
        with _lock:
            _blocks -= 1
            if not _blocks:
                _limit.restore_original_limits()


def blas_name() -> str:
    """Return the BLAS libraries and the kernels that they have chosen, such as "openblas Haswell"; may be empty."""
    libraries = _controller(len(sys.modules)).select(user_api="blas").info()
    return ", ".join(sorted({f"{each['internal_api']} {each.get('architecture') or ''}".strip() for each in libraries}))


@lru_cache(maxsize=1)
def _controller(_modules: int) -> ThreadpoolController:
    """Find the BLAS libraries, which takes 5 ms. The cache key is the module count: only imports load new ones."""
    return ThreadpoolController()


@cache
def _map_prefetched_pages() -> None:
    """Write to all of OpenBLAS's buffer once; takes 5 ms.

    Its kernels prefetch beyond the data. If nothing was ever written there, the pages are not mapped, and each prefetch
    costs time: float32 products take three times as long on a first-generation EPYC. A product with more than a
    thousand columns writes to all pages.
    """
    np.ones((128, 384), np.float32) @ np.ones((384, 1024), np.float32)
