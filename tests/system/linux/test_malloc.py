"""Freed memory is kept for the next message until it is released explicitly."""

from __future__ import annotations

import ctypes
import subprocess
import sys

import pytest

#: Prints the heap size in MiB with three large blocks, after freeing them, and after the release. Touches no pages.
PROGRAM = """
import ctypes
from paramserver.system.linux.malloc import release_free_memory, keep_freed_memory

libc = ctypes.CDLL(None)
libc.malloc.restype = libc.sbrk.restype = ctypes.c_void_p
libc.malloc.argtypes, libc.free.argtypes, libc.sbrk.argtypes = [ctypes.c_size_t], [ctypes.c_void_p], [ctypes.c_long]
keep_freed_memory()
before = libc.sbrk(0)
blocks = [libc.malloc(900 << 20) for _ in range(3)]
reached = [libc.sbrk(0)]
for block in blocks:
    libc.free(block)
reached.append(libc.sbrk(0))
release_free_memory()
reached.append(libc.sbrk(0))
print(*((end - before) >> 20 for end in reached))
"""


@pytest.mark.skipif(not hasattr(ctypes.CDLL(None), "mallopt"), reason="not the C library that is tuned")
def test_more_than_two_gigabytes_are_kept_until_they_are_released() -> None:
    said = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True).stdout
    full, freed, given_back = map(int, said.split())
    assert full >= 2700
    assert freed == full
    assert given_back < 200


#: Frees a block of 64 MiB below another one. Prints how many MiB each of two calls releases.
GAPS = """
import ctypes
from paramserver.system.linux.malloc import keep_freed_memory, release_gaps

def resident():
    with open("/proc/self/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("RssAnon")) >> 10

libc = ctypes.CDLL(None)
libc.malloc.restype, libc.free.argtypes = ctypes.c_void_p, [ctypes.c_void_p]
keep_freed_memory()
size = 64 << 20
gap, above = libc.malloc(size), libc.malloc(size)
for _ in range(2):
    ctypes.memset(gap, 1, size)
    libc.free(gap)
    before = resident()
    release_gaps()
    print(before - resident())
    gap = libc.malloc(size)
"""


@pytest.mark.skipif(not hasattr(ctypes.CDLL(None), "malloc_trim"), reason="not the C library that is tuned")
def test_gaps_are_released_only_after_the_heap_has_grown() -> None:
    said = subprocess.run([sys.executable, "-c", GAPS], capture_output=True, text=True, check=True).stdout
    after_growth, in_steady_state = map(int, said.split())
    assert after_growth > 48
    assert in_steady_state < 16
