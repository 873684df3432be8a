"""Arrays that are views of a file. The system reads their pages when they are used, and can drop them at any time."""

from __future__ import annotations

import mmap
import os
import sys
import weakref
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np
from numpy.lib.array_utils import byte_bounds
from numpy.typing import NDArray

from paramserver.system.disk import KEEPS_OPEN_FILES
from paramserver.system.memory import resident_file_bytes

#: Smaller files and arrays are kept in memory, which costs no disk space and no descriptor.
MIN_MAPPED_BYTES = 1 << 24

#: Large arrays are read, copied and written in blocks of about this size.
BLOCK_BYTES = 1 << 22

#: Pages that were read at random stay mapped until the process has mapped this many bytes of files.
MAX_RESIDENT_BYTES = 1 << 30

#: The checksum of a mapped file covers this many evenly spaced samples, because the whole file may be huge.
SAMPLE_COUNT = 256

#: The size of each sample. Files of up to 32 MiB are covered completely.
SAMPLE_BYTES = 1 << 17

#: The bytes of a file.
Content = bytes | memoryview | mmap.mmap


class MappedFile(mmap.mmap):
    """A whole file, mapped for reading."""

    #: None if the file has no name.
    path: Path | None = None
    #: Changes when the file is replaced or written to.
    fingerprint: tuple[int, ...] = ()

    def watch(self, path: Path, file: BinaryIO) -> None:
        """Record the name and the state of the open file, for `is_overwritten`."""
        # Keep a descriptor, because the path may later name another file, or none.
        self._descriptor = os.dup(file.fileno())
        weakref.finalize(self, os.close, self._descriptor).atexit = False
        stat = os.fstat(self._descriptor)
        self.path = path.absolute()
        self.fingerprint = _fingerprint(stat)
        self._verified_ctime_ns = stat.st_ctime_ns
        self._checksum = _sampled_checksum(self._descriptor, len(self))

    def is_overwritten(self) -> bool:
        """Return whether the file was written to since `watch`. This usually costs one system call.

        A new modification time counts as a write, because only reading the whole file could rule one out.
        """
        try:
            stat = os.fstat(self._descriptor)
            if _fingerprint(stat) != self.fingerprint:
                return True
            # `cp -p` can restore the modification time, but not the ctime. Renaming, linking and `chmod` also change
            # the ctime, so the content has to decide.
            if stat.st_ctime_ns != self._verified_ctime_ns:
                if _sampled_checksum(self._descriptor, len(self)) != self._checksum:
                    return True
                self._verified_ctime_ns = stat.st_ctime_ns
        except OSError:
            # A network file system has lost the file, so reading the mapping would kill the process.
            return True
        return False


def _fingerprint(stat: os.stat_result) -> tuple[int, ...]:
    return stat.st_dev, stat.st_ino, stat.st_size, stat.st_mtime_ns


def _sampled_checksum(descriptor: int, size: int) -> int:
    """Return a checksum of samples of a file. Threads and forked processes can share the descriptor."""
    assert sys.platform != "win32"
    checksum = 0
    for offset in range(0, size, max(SAMPLE_BYTES, size // SAMPLE_COUNT)):
        checksum = zlib.crc32(os.pread(descriptor, min(SAMPLE_BYTES, size - offset), offset), checksum)
    return checksum


def is_large(nbytes: int) -> bool:
    """Return whether this many bytes belong in a file rather than in memory."""
    return nbytes >= max(1, MIN_MAPPED_BYTES)


def map_file(file: BinaryIO) -> MappedFile:
    """Map an open file that is not empty. The mapping stays valid after the file is closed or deleted."""
    return MappedFile(file.fileno(), 0, access=mmap.ACCESS_READ)


def content_of(path: Path) -> Content:
    """Return the bytes of a file, and raise `OSError` if it cannot be read. A large file is mapped.

    Windows cannot delete or replace a mapped file, so there the file is always read.
    """
    if not KEEPS_OPEN_FILES or not is_large(path.stat().st_size):
        return path.read_bytes()
    with path.open("rb") as file:
        mapping = map_file(file)
        mapping.watch(path, file)
    return mapping


def mapping_of(array: NDArray[Any]) -> mmap.mmap | None:
    """Return the mapping of which an array is a view; None if there is none."""
    base: Any = array
    while isinstance(base, np.ndarray | memoryview):
        base = base.base if isinstance(base, np.ndarray) else base.obj
    return base if isinstance(base, mmap.mmap) else None


def is_mapped(array: NDArray[Any]) -> bool:
    """Return whether an array is a view of a `MappedFile`."""
    return isinstance(mapping_of(array), MappedFile)


def named_mappings(arrays: Iterable[Any]) -> set[MappedFile]:
    """Return the files from `content_of` of which these arrays are views. Nobody can write to a file without a name."""
    return {each for each in map(mapping_of, arrays) if isinstance(each, MappedFile) and each.path is not None}


class FileView(NamedTuple):
    """The place of an array in a file. Another process on this machine can open it without a copy."""

    path: Path
    fingerprint: tuple[int, ...]
    offset: int
    dtype: np.dtype[Any]
    shape: tuple[int, ...]

    @classmethod
    def of(cls, array: NDArray[Any]) -> FileView | None:
        """Return the place of an array; None unless it is one range of a file from `content_of`."""
        mapping = mapping_of(array)
        if not isinstance(mapping, MappedFile) or mapping.path is None or not array.flags.c_contiguous:
            return None
        return cls(mapping.path, mapping.fingerprint, range_in(mapping, array)[0], array.dtype, array.shape)

    def read(self) -> NDArray[Any]:
        """Return the array, and raise `OSError` if its file has changed."""
        mapping = content_of(self.path)
        if not isinstance(mapping, MappedFile) or mapping.fingerprint != self.fingerprint:
            raise OSError(f"{self.path} was changed while it was being read")
        return np.frombuffer(mapping, self.dtype, int(np.prod(self.shape)), self.offset).reshape(self.shape)


def row_blocks(*arrays: NDArray[Any], rows: int = 0) -> Iterator[slice]:
    """Yield consecutive slices of arrays of equal length: `rows` at a time, or else about `BLOCK_BYTES` in all.

    The pages of a `MappedFile` are requested before each slice, and released after it.
    """
    length = len(arrays[0])
    rows = rows or max(1, BLOCK_BYTES * length // max(1, sum(array.nbytes for array in arrays)))
    mapped = [array for array in arrays if is_mapped(array)]
    for start in range(0, length, rows):
        block = slice(start, min(start + rows, length))
        for array in mapped:
            read_ahead(array[start : start + 2 * rows])
        yield block
        for array in mapped:
            _advise(array[block], "MADV_DONTNEED")


def read_ahead(view: NDArray[Any]) -> None:
    """Start to read exactly the bytes of a slice. This does nothing on Windows, or if the array is not mapped.

    Otherwise, each page fault would read a fixed amount around its page, which may be megabytes.
    """
    if view.strides[0] == max(view.strides):
        _advise(view, "MADV_WILLNEED")


def expect_random_reads(array: NDArray[Any]) -> None:
    """Let a page fault in a view of a `MappedFile` read only its own page."""
    if is_mapped(array):
        _advise(array, "MADV_RANDOM")


def release_pages(array: NDArray[Any]) -> None:
    """Release the pages of a view of a `MappedFile`. They are mapped again when they are used."""
    if is_mapped(array):
        _advise(array, "MADV_DONTNEED")


def limit_resident_pages(array: NDArray[Any]) -> None:
    """Call `release_pages` if both the array's file and the resident pages of all files exceed `MAX_RESIDENT_BYTES`."""
    mapping = mapping_of(array)
    if mapping is not None and len(mapping) > MAX_RESIDENT_BYTES and resident_file_bytes() > MAX_RESIDENT_BYTES:
        release_pages(array)


def _advise(view: NDArray[Any], advice: str) -> None:
    mapping = mapping_of(view)
    if sys.platform != "win32" and mapping is not None and view.size:
        start, stop = range_in(mapping, view)
        start -= start % mmap.PAGESIZE
        with suppress(OSError):
            mapping.madvise(getattr(mmap, advice), start, stop - start)


def range_in(mapping: mmap.mmap, view: NDArray[Any]) -> tuple[int, int]:
    """Return the offsets at which a view of a mapping starts and stops."""
    origin, _ = byte_bounds(np.frombuffer(mapping, np.uint8))
    start, stop = byte_bounds(view)
    return start - origin, stop - origin
