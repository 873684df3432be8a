"""Memory that processes of the same user on the same machine share.

A shared vector is an anonymous memory file. Another process opens it through the owner's file descriptors in /proc. The
kernel frees it once no process maps it, even after a crash. It is sealed, so that it cannot shrink while
another process reads it, and with `owner_writes_only` only its creator can write to it.
"""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import mmap
import os
import time
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import numpy as np

from paramserver.wire.errors import PeerGone, ProtocolError
from paramserver.wire.tensors.layout import Array

PAGE_BYTES = 4096

#: The first page holds the sequence number. The vector starts on the second.
HEADER_BYTES = PAGE_BYTES

#: Size of a probe: random bytes with which two processes test whether they can share memory.
PROBE_BYTES = 32

_SEAL_SHRINK = 0x0002
_SEAL_GROW = 0x0004
_SEAL_SEAL = 0x0001
#: Linux 5.1; the constant is missing in older Pythons.
_SEAL_FUTURE_WRITE = 0x0010
_ADD_SEALS, _GET_SEALS = 1033, 1034

#: Changing a vector takes up to a second. If a change is unfinished after this time, the owner must have died.
STUCK_S = 2.0

#: Whether this system supports anonymous memory files.
AVAILABLE = hasattr(os, "memfd_create")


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
        own = _open_sealed(pid, descriptor, length, os.O_RDWR if writes else os.O_RDONLY)
        try:
            memory = mmap.mmap(own, length, prot=mmap.PROT_READ | mmap.PROT_WRITE * writes)
        except OSError as error:
            raise ProtocolError(f"shared memory {descriptor} of process {pid}: {error.strerror}") from None
        finally:
            os.close(own)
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
            os.sched_yield()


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
            self._descriptor = os.memfd_create("paramserver", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
            os.fchmod(self._descriptor, 0o600)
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
            # If there is no memory, `pwrite` raises an error; writing to a mapping would kill the process.
            while rest:
                done = os.pwrite(self._descriptor, rest, place)
                rest, place = rest[done:], place + done
        self.written += values.size

    def finish(self, owner_writes_only: bool = False) -> SharedVector:
        """Return the vector. Elements that were not written are zero."""
        memory = self._memory
        if memory is None:
            os.posix_fallocate(self._descriptor, 0, self._length)
            memory = mmap.mmap(self._descriptor, self._length)
            seals = _SEAL_SHRINK | _SEAL_GROW | (_SEAL_FUTURE_WRITE if owner_writes_only else 0)
            fcntl.fcntl(self._descriptor, _ADD_SEALS, seals | _SEAL_SEAL)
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


def _open_sealed(pid: int, descriptor: int, length: int, mode: int) -> int:
    """Open another process's vector, and check that it always has at least `length` bytes.

    Raises:
        ProtocolError: if it does not exist, is too short, or could shrink.
    """
    try:
        own = os.open(f"/proc/{pid}/fd/{descriptor}", mode | os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError as error:
        raise PeerGone(f"process {pid} has no shared memory {descriptor}: {error.strerror}") from None
    try:
        if fcntl.fcntl(own, _GET_SEALS) & _SEAL_SHRINK and os.fstat(own).st_size >= length:
            return own
        reason = "is short or not sealed"
    except OSError as error:
        reason = f"cannot be used: {error.strerror}"
    os.close(own)
    raise ProtocolError(f"shared memory {descriptor} of process {pid} {reason}")
