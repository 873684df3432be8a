"""Anonymous memory files, and the Unix sockets over which processes pass them. No socket here ever blocks."""

from __future__ import annotations

import ctypes
import mmap
import os
import socket
import struct
import sys
from typing import Any

if sys.platform == "linux":
    import fcntl

# Call libc directly: Conda's Python is built for an older C library, so it lacks `os.memfd_create` even where the
# system supports it.
_libc: Any = ctypes.CDLL(None, use_errno=True) if sys.platform == "linux" else None

#: Whether this system can create memory files, and identify the user at the other end of a socket.
AVAILABLE = hasattr(_libc, "memfd_create") and hasattr(socket, "SO_PEERCRED")

# Flags from linux/memfd.h.
_CLOEXEC = 0x0001
_ALLOW_SEALING = 0x0002

_SEAL_SHRINK = 0x0002
_SEAL_GROW = 0x0004
_SEAL_SEAL = 0x0001
#: Linux 5.1; the constant is missing in older Pythons.
_SEAL_FUTURE_WRITE = 0x0010
_ADD_SEALS = 1033
_GET_SEALS = 1034

#: Maximum number of connections that wait at a listener. They take no descriptors of this process.
BACKLOG = 64

_DESCRIPTOR = struct.Struct("i")
_CREDENTIALS = struct.Struct("iII")


def create() -> int:
    """Return the descriptor of an empty file that only this user can open."""
    descriptor: int = _libc.memfd_create(b"paramserver", _CLOEXEC | _ALLOW_SEALING)
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    os.fchmod(descriptor, 0o600)
    return descriptor


def write(descriptor: int, data: memoryview, offset: int) -> None:
    """Write bytes at an offset. If there is no memory, this raises an error; writing to a mapping would be fatal."""
    while data:
        written = os.pwrite(descriptor, data, offset)
        data = data[written:]
        offset = offset + written


def seal(descriptor: int, length: int, owner_writes_only: bool) -> mmap.mmap:
    """Allocate the pages of a file, fix its length, and map it."""
    os.posix_fallocate(descriptor, 0, length)
    memory = mmap.mmap(descriptor, length)
    seals = _SEAL_SHRINK | _SEAL_GROW | (_SEAL_FUTURE_WRITE if owner_writes_only else 0)
    fcntl.fcntl(descriptor, _ADD_SEALS, seals | _SEAL_SEAL)
    return memory


def map_sealed(descriptor: int, length: int, writes: bool) -> mmap.mmap:
    """Map a file of another process.

    Raises:
        OSError: unless it is a memory file that will always have `length` bytes.
    """
    fixed = _SEAL_SHRINK | _SEAL_GROW
    if fcntl.fcntl(descriptor, _GET_SEALS) & fixed != fixed:
        raise OSError("its length is not sealed")
    if (size := os.fstat(descriptor).st_size) != length:
        raise OSError(f"it has {size} bytes instead of {length}")
    protection = mmap.PROT_READ
    if writes:
        protection |= mmap.PROT_WRITE
    return mmap.mmap(descriptor, length, prot=protection)


def reopen(pid: int, descriptor: int) -> int:
    """Open a file of another process. This reaches all files of the user, so a peer must never choose the numbers."""
    return os.open(f"/proc/{pid}/fd/{descriptor}", os.O_RDWR | os.O_CLOEXEC)


def new_socket() -> socket.socket:
    """Return a socket that can pass descriptors."""
    return socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)


def is_same_user(connected: socket.socket) -> bool:
    """Return whether the other end is a process of this user that is visible in this process's container."""
    pid, user, _ = _CREDENTIALS.unpack(connected.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return bool(pid and user == os.geteuid())


def send(connected: socket.socket, number: int, descriptor: int) -> None:
    """Send a number and a descriptor."""
    rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, _DESCRIPTOR.pack(descriptor)
    connected.sendmsg([number.to_bytes(8, "little")], [rights], socket.MSG_NOSIGNAL)


def receive(connected: socket.socket) -> tuple[int, int]:
    """Return the next number and descriptor. The kernel closes any further descriptors of that packet.

    Raises:
        OSError: if none has arrived.
    """
    data, rights, _, _ = connected.recvmsg(8, socket.CMSG_LEN(_DESCRIPTOR.size), socket.MSG_CMSG_CLOEXEC)
    if not rights or not rights[0][2]:
        raise OSError("no descriptor came with it, or this process has too many open files")
    return int.from_bytes(data, "little"), _DESCRIPTOR.unpack(rights[0][2])[0]
