"""Memory that processes of the same user on the same machine share.

A shared vector is an anonymous memory file. Another process opens it through the owner's file descriptors. The
kernel frees it once no process maps it, even after a crash. It is sealed, so that it cannot shrink while
another process reads it, and with `owner_writes_only` only its creator can write to it.
"""

from __future__ import annotations

import contextlib
import itertools
import mmap
import os
import time
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import numpy as np

from paramserver.system.cores import give_way
from paramserver.system.linux import memory_files
from paramserver.wire.errors import PeerGone, ProtocolError
from paramserver.wire.tensors.layout import Array

PAGE_BYTES = 4096

#: The first page holds the sequence number. The vector starts on the second.
HEADER_BYTES = PAGE_BYTES

#: Size of a probe: random bytes with which two processes test whether they can share memory.
PROBE_BYTES = 32

#: Changing a vector takes up to a second. If a change is unfinished after this time, the owner must have died.
STUCK_S = 2.0

#: Whether this system supports anonymous memory files.
AVAILABLE = memory_files.AVAILABLE


class Location(NamedTuple):
    """Where another process finds a shared vector."""

    #: Unique in the process that has mapped the vector. Descriptors are reused.
    serial: int
    pid: int
    descriptor: int
    size: int
    dtype: str


_serials = itertools.count()
_mapped: WeakValueDictionary[int, SharedVector] = WeakValueDictionary()


def mapped_vectors() -> list[SharedVector]:
    """Return all shared vectors of this process, its own and those that it has opened."""
    return [vector for reference in _mapped.valuerefs() if (vector := reference()) is not None]


class SharedVector:
    """A vector of `size` elements in shared memory, preceded by a sequence number.

    `SharedVector.create` maps it for writing, `SharedVector.open` maps another process's vector for reading.
    """

    def __init__(self, pid: int, descriptor: int, memory: mmap.mmap, size: int, dtype: np.dtype[Any], is_own: bool):
        self._memory = memory
        self.location = Location(next(_serials), pid, descriptor, size, dtype.str)
        #: The descriptor that other processes open; -1 if the vector belongs to another process or cannot be shared.
        self.descriptor = descriptor if is_own else -1
        #: The shared vector.
        self.values: Array = np.frombuffer(memory, dtype=dtype, count=size, offset=HEADER_BYTES)
        #: Odd while the vector is changing; see `copy_whole`.
        self.sequence = np.frombuffer(memory, dtype=np.uint64, count=1)
        _mapped[self.location.serial] = self

    @classmethod
    def create(cls, size: int, dtype: np.dtype[Any]) -> SharedVector:
        """Create a vector filled with zeros. Its pages are allocated now, not at the first access.

        Raises:
            OSError: if there is not enough memory.
        """
        return SharedVectorWriter(size, dtype).finish()

    @classmethod
    def open(cls, pid: int, descriptor: int, size: int, dtype: np.dtype[Any], writes: bool = False) -> SharedVector:
        """Map another process's vector for reading, or also for writing.

        Raises:
            ProtocolError: if it does not exist, is too short, or could shrink.
        """
        length = HEADER_BYTES + size * dtype.itemsize
        memory = memory_files.map_sealed(pid, descriptor, length, writes)
        return cls(pid, descriptor, memory, size, dtype, is_own=False)

    def close(self) -> None:
        """Close the descriptor. The memory is freed when nothing maps it any more."""
        if self.descriptor >= 0:
            os.close(self.descriptor)
            self.descriptor = -1

    def __del__(self) -> None:
        self.close()

    def copy_whole(self, out: Array) -> int:
        """Copy one consistent version of the vector, while its owner may be changing it (a sequence lock).

        Returns the number of changes up to this version.

        Raises:
            PeerGone: if the owner does not finish a change, most likely because it was killed.
        """
        stuck, since = -1, 0.0
        while True:
            before = int(self.sequence[0])
            if before % 2 == 0:
                np.copyto(out, self.values)
                if int(self.sequence[0]) == before:
                    return before // 2
            elif before != stuck:
                stuck, since = before, time.monotonic()
            elif time.monotonic() - since > STUCK_S:
                raise PeerGone(f"the owner of shared memory stopped during its change {before // 2 + 1}")
            give_way()


class SharedVectorWriter:
    """Writes a vector piece by piece. It only takes memory for what was written.

    So a peer that announces a large vector cannot make this process allocate it. If the system has no anonymous memory
    files, the vector is private.

    Raises:
        OSError: if there is not enough memory; every method can raise it.
    """

    def __init__(self, size: int, dtype: np.dtype[Any]) -> None:
        self._size, self._dtype = size, dtype
        self._length = HEADER_BYTES + size * dtype.itemsize
        #: Number of elements written.
        self.written = 0
        self._descriptor = -1
        self._memory: mmap.mmap | None = None
        if AVAILABLE:
            self._descriptor = memory_files.create()
        else:
            # This reserves addresses, but no memory yet.
            self._memory = mmap.mmap(-1, self._length)

    def append(self, values: Array) -> None:
        """Write the next elements, at most `size` in total."""
        rest = values.view(np.uint8).data
        place = HEADER_BYTES + self.written * self._dtype.itemsize
        if self._memory is not None:
            self._memory[place : place + len(rest)] = rest
        else:
            memory_files.write(self._descriptor, rest, place)
        self.written += values.size

    def finish(self, owner_writes_only: bool = False) -> SharedVector:
        """Return the vector. Elements that were not written are zero."""
        memory = self._memory
        if memory is None:
            memory = memory_files.seal(self._descriptor, self._length, owner_writes_only)
        descriptor, self._descriptor = self._descriptor, -1
        return SharedVector(os.getpid(), descriptor, memory, self._size, self._dtype, is_own=True)

    def __del__(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)


def make_probe(content: bytes = b"") -> SharedVector | None:
    """Return a probe that holds `content` from another probe, or random bytes; None if memory cannot be shared."""
    if not AVAILABLE:
        return None
    probe = SharedVector.create(PROBE_BYTES, np.dtype(np.uint8))
    probe.values[:] = np.frombuffer(content or os.urandom(PROBE_BYTES), np.uint8)
    return probe


def can_be_opened() -> bool:
    """Return whether this process can open its own shared vectors, which needs /proc."""
    probe = make_probe()
    return probe is not None and is_copied(probe, os.getpid(), probe.descriptor)


def is_copied(probe: SharedVector | None, pid: int, descriptor: int) -> bool:
    """Return whether another process has copied this probe, which proves that each can read the other's memory."""
    with contextlib.suppress(ProtocolError):
        return probe is not None and read_probe(pid, descriptor) == probe.values.tobytes()
    return False


def read_probe(pid: int, descriptor: int) -> bytes:
    """Return the content of another process's probe.

    Raises:
        ProtocolError: if this process cannot read it.
    """
    return SharedVector.open(pid, descriptor, PROBE_BYTES, np.dtype(np.uint8)).values.tobytes()
