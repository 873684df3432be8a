"""Settings of the memory allocator in a process that sends and receives tensors."""

from __future__ import annotations

import ctypes
import sys
from typing import Any

_M_TRIM_THRESHOLD = -1
_M_TOP_PAD = -2
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
#: An unlimited threshold. The largest number that fits the argument, 2 GiB, would be too small for a θ of that size.
_UNLIMITED_THRESHOLD = -1

#: Environment variables that turn off glibc's thread cache in a new process. The cache holds on to the bytes around an
#: aligned tensor, which causes the gaps that `release_gaps` describes. A running process cannot turn it off.
NO_TCACHE_ENVIRONMENT = {"GLIBC_TUNABLES": "glibc.malloc.tcache_count=0"}

_libc: Any = ctypes.CDLL(None) if sys.platform == "linux" else None
#: The end of the heap when `release_gaps` last looked; None unless freed memory is kept.
_heap_end: int | None = None


def keep_freed_memory() -> None:
    """Keep the memory of freed messages for the next message.

    glibc returns large buffers to the kernel. The next buffer then costs a page fault per page, which takes longer than
    filling it. With another C library this function does nothing.
    """
    global _heap_end
    mallopt = getattr(_libc, "mallopt", None)
    if mallopt is not None:
        mallopt(_M_MMAP_THRESHOLD, 1 << 30)
        mallopt(_M_TRIM_THRESHOLD, _UNLIMITED_THRESHOLD)
        mallopt(_M_TOP_PAD, 64 << 20)
        # Use a single arena, because additional arenas are returned to the kernel once they are empty.
        mallopt(_M_ARENA_MAX, 1)
    if hasattr(_libc, "malloc_trim"):
        _libc.sbrk.restype = ctypes.c_size_t
        _libc.sbrk.argtypes = [ctypes.c_ssize_t]
        _heap_end = _libc.sbrk(0)


def release_gaps() -> None:
    """Return the gaps in the heap to the kernel, if the heap has grown since the last call.

    To align a tensor, glibc needs a few bytes more than its size. So the gap that a freed tensor of PyTorch or JAX
    leaves is often too small for the next one, and stays unused. The heap usually stops growing after a few steps, and
    from then on this function does nothing.
    """
    global _heap_end
    if _heap_end is not None and (end := _libc.sbrk(0)) != _heap_end:
        _heap_end = end
        # Keep the free end of the heap, or it would grow again in every step.
        _libc.malloc_trim(ctypes.c_size_t(1 << 62))


def release_free_memory() -> None:
    """Return free memory to the kernel, for example at the end of a job."""
    trim = getattr(_libc, "malloc_trim", None)
    if trim is not None:
        trim(0)
