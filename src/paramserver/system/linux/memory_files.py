"""Anonymous memory files, which another process opens through the owner's descriptors in /proc."""

from __future__ import annotations

import mmap
import os
import sys

from paramserver.wire.errors import PeerGone, ProtocolError

if sys.platform == "linux":
    import fcntl

#: Whether this system can create them.
AVAILABLE = hasattr(os, "memfd_create")

_SEAL_SHRINK = 0x0002
_SEAL_GROW = 0x0004
_SEAL_SEAL = 0x0001
#: Linux 5.1; the constant is missing in older Pythons.
_SEAL_FUTURE_WRITE = 0x0010
_ADD_SEALS, _GET_SEALS = 1033, 1034


def create() -> int:
    """Return the descriptor of an empty file that only this user can open."""
    descriptor = os.memfd_create("paramserver", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
    os.fchmod(descriptor, 0o600)
    return descriptor


def write(descriptor: int, data: memoryview, place: int) -> None:
    """Write bytes at an offset. If there is no memory, this raises an error; writing to a mapping would be fatal."""
    while data:
        done = os.pwrite(descriptor, data, place)
        data, place = data[done:], place + done


def seal(descriptor: int, length: int, owner_writes_only: bool) -> mmap.mmap:
    """Allocate the pages of a file, fix its length, and map it."""
    os.posix_fallocate(descriptor, 0, length)
    memory = mmap.mmap(descriptor, length)
    seals = _SEAL_SHRINK | _SEAL_GROW | (_SEAL_FUTURE_WRITE if owner_writes_only else 0)
    fcntl.fcntl(descriptor, _ADD_SEALS, seals | _SEAL_SEAL)
    return memory


def map_sealed(pid: int, descriptor: int, length: int, writes: bool) -> mmap.mmap:
    """Map another process's file, provided that it always has at least `length` bytes.

    Raises:
        ProtocolError: if it does not exist, is too short, or could shrink.
    """
    if not AVAILABLE:
        raise ProtocolError(f"shared memory {descriptor} of process {pid}: only Linux can open it")
    mode = os.O_RDWR if writes else os.O_RDONLY
    try:
        own = os.open(f"/proc/{pid}/fd/{descriptor}", mode | os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError as error:
        raise PeerGone(f"process {pid} has no shared memory {descriptor}: {error.strerror}") from None
    try:
        if fcntl.fcntl(own, _GET_SEALS) & _SEAL_SHRINK and os.fstat(own).st_size >= length:
            return mmap.mmap(own, length, prot=mmap.PROT_READ | mmap.PROT_WRITE * writes)
        reason = "is short or not sealed"
    except OSError as error:
        reason = f"cannot be used: {error.strerror}"
    finally:
        os.close(own)
    raise ProtocolError(f"shared memory {descriptor} of process {pid} {reason}")
