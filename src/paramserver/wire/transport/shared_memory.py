"""Memory that processes of the same user on the same machine share.

A shared vector is an anonymous memory file. Its owner passes it to another process over a `MemorySocket`. The
kernel frees it once no process has it, even after a crash. It is sealed, so that it cannot shrink while
another process reads it, and with `owner_writes_only` only its creator can write to it.
"""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import itertools
import mmap
import os
import socket
import time
from typing import Any, NamedTuple
from weakref import WeakValueDictionary, finalize

import numpy as np

from paramserver.system.cores import yield_core
from paramserver.system.linux import memory_files
from paramserver.wire.errors import PeerGone, ProtocolError
from paramserver.wire.tensors.layout import Array

PAGE_BYTES = 4096

#: The first page holds the sequence number. The vector starts on the second.
HEADER_BYTES = PAGE_BYTES

#: More packets than a socket holds. The limit keeps a peer that never stops sending from occupying the event loop.
_MAX_SKIPPED = 1024

#: Changing a vector takes up to a second. If a change is unfinished after this time, the owner must have died.
WRITER_TIMEOUT_S = 2.0

#: Whether this system supports anonymous memory files.
AVAILABLE = memory_files.AVAILABLE


class Location(NamedTuple):
    """Where the computing processes of a worker find its shared vector."""

    #: Unique in the process that has mapped the vector. Descriptors are reused.
    serial: int
    pid: int
    descriptor: int
    size: int
    dtype: str


_serials = itertools.count()
_mapped_vectors: WeakValueDictionary[int, SharedVector] = WeakValueDictionary()


def mapped_vectors() -> list[SharedVector]:
    """Return all shared vectors of this process, its own and those that it has opened."""
    return [vector for reference in _mapped_vectors.valuerefs() if (vector := reference()) is not None]


class SharedVector:
    """A vector of `size` elements in shared memory, preceded by a sequence number.

    `SharedVector.create` makes a new one, and `MemorySocket.receive` maps that of another process.
    """

    def __init__(self, descriptor: int, memory: mmap.mmap, size: int, dtype: np.dtype[Any]) -> None:
        self._memory = memory
        self.location = Location(next(_serials), os.getpid(), descriptor, size, dtype.str)
        #: -1 if it was closed, or if the vector cannot be shared.
        self.descriptor = descriptor
        #: The shared vector.
        self.values: Array = np.frombuffer(memory, dtype=dtype, count=size, offset=HEADER_BYTES)
        #: Odd while the vector is changing; see `copy_whole`.
        self.sequence = np.frombuffer(memory, dtype=np.uint64, count=1)
        _mapped_vectors[self.location.serial] = self

    @classmethod
    def create(cls, size: int, dtype: np.dtype[Any]) -> SharedVector:
        """Create a vector filled with zeros. Its pages are allocated now, not at the first access.

        Raises:
            OSError: if there is not enough memory.
        """
        return SharedVectorWriter(size, dtype).finish()

    @classmethod
    def of_parent(cls, location: Location, writes: bool) -> SharedVector:
        """Map a vector of the process that has started this one.

        Raises:
            PeerGone: if it no longer exists.
        """
        try:
            vector = _map(
                memory_files.reopen(location.pid, location.descriptor), location.size, np.dtype(location.dtype), writes
            )
        except OSError as error:
            raise PeerGone(f"process {location.pid} has no shared memory {location.descriptor}: {error}") from None
        vector.close()
        return vector

    def close(self) -> None:
        """Close the descriptor. The memory is freed when nothing maps it any more."""
        if self.descriptor >= 0:
            os.close(self.descriptor)
            self.descriptor = -1

    def __del__(self) -> None:
        self.close()

    @property
    def changes(self) -> int:
        """The number of changes that the owner has begun."""
        return (int(self.sequence[0]) + 1) // 2

    def copy_whole(self, out: Array) -> int:
        """Copy one consistent version of the vector, while its owner may be changing it (a sequence lock).

        Returns the number of changes up to this version.

        Raises:
            PeerGone: if the owner does not finish a change, most likely because it was killed.
        """
        odd_sequence = -1
        odd_since = 0.0
        while True:
            before = int(self.sequence[0])
            if before % 2 == 0:
                np.copyto(out, self.values)
                if int(self.sequence[0]) == before:
                    return before // 2
            elif before != odd_sequence:
                odd_sequence = before
                odd_since = time.monotonic()
            elif time.monotonic() - odd_since > WRITER_TIMEOUT_S:
                raise PeerGone(f"the owner of shared memory stopped during its change {before // 2 + 1}")
            yield_core()


class SharedVectorWriter:
    """Writes a vector piece by piece. It only takes memory for what was written.

    So a peer that announces a large vector cannot make this process allocate it. If the system has no anonymous memory
    files, the vector is private.

    Raises:
        OSError: if there is not enough memory; every method can raise it.
    """

    def __init__(self, size: int, dtype: np.dtype[Any]) -> None:
        self._size = size
        self._dtype = dtype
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
        descriptor = self._descriptor
        self._descriptor = -1
        return SharedVector(descriptor, memory, self._size, self._dtype)

    def __del__(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)


def _map(descriptor: int, size: int, dtype: np.dtype[Any], writes: bool) -> SharedVector:
    try:
        memory = memory_files.map_sealed(descriptor, HEADER_BYTES + size * dtype.itemsize, writes)
    except OSError:
        os.close(descriptor)
        raise
    return SharedVector(descriptor, memory, size, dtype)


class MemorySocket:
    """Passes shared vectors between two processes of one user. No method waits, and it closes when it is dropped.

    A vector is sent before the message that names its number. So the receiver finds it at once, and a peer can name
    only memory that it has sent itself.
    """

    def __init__(self, connected: socket.socket) -> None:
        connected.setblocking(False)
        self._socket = connected
        self._numbers = itertools.count(1)
        finalize(self, connected.close)

    @classmethod
    def connect(cls, secret: bytes) -> MemorySocket | None:
        """Connect to a `MemoryOffer`; None if it is on another machine, in another container or not this user's."""
        with contextlib.suppress(OSError):
            if AVAILABLE and secret:
                memory_socket = cls(memory_files.new_socket())
                memory_socket._socket.connect(_address(secret))
                if memory_files.is_same_user(memory_socket._socket):
                    memory_socket._socket.send(secret)
                    return memory_socket
        return None

    def send(self, vector: SharedVector) -> int:
        """Send a vector and return its number; 0 if the other process is gone or has too many left to receive."""
        with contextlib.suppress(OSError):
            number = next(self._numbers)
            memory_files.send(self._socket, number, vector.descriptor)
            return number
        return 0

    def receive(self, number: int, size: int, dtype: np.dtype[Any], writes: bool = False) -> SharedVector:
        """Map the vector with this number. Earlier ones are dropped, because their messages were ignored.

        Raises:
            ProtocolError: if it was not sent, or is not a sealed memory file of this size.
        """
        try:
            with contextlib.suppress(BlockingIOError):
                for _ in range(_MAX_SKIPPED):
                    arrived, descriptor = memory_files.receive(self._socket)
                    if arrived == number:
                        return _map(descriptor, size, dtype, writes)
                    os.close(descriptor)
        except ConnectionError:
            raise PeerGone(f"the owner of shared memory {number} is gone") from None
        except OSError as error:
            raise ProtocolError(f"shared memory {number} cannot be used: {error}") from None
        raise ProtocolError(f"shared memory {number} was not sent before the message that names it")


class MemoryOffer:
    """Listens for the one process that is told `secret`, which is empty if memory cannot be shared."""

    def __init__(self) -> None:
        self.secret = b""
        with contextlib.suppress(OSError):
            if AVAILABLE:
                self._listener = memory_files.new_socket()
                finalize(self, self._listener.close)
                secret = os.urandom(32)
                self._listener.bind(_address(secret))
                self._listener.listen(memory_files.BACKLOG)
                self.secret = secret

    def accept(self) -> MemorySocket | None:
        """Return the socket of the process with the secret, if it has connected. The offer ends when it is dropped."""
        if not self.secret:
            return None
        for _ in range(memory_files.BACKLOG + 1):
            with contextlib.suppress(OSError):
                connected, _ = self._listener.accept()
                accepted = MemorySocket(connected)
                if memory_files.is_same_user(connected) and hmac.compare_digest(connected.recv(32), self.secret):
                    return accepted
        return None


def _address(secret: bytes) -> str:
    """Return an abstract address. Everybody can list these, but a peer cannot choose one without knowing its secret."""
    return "\0paramserver-" + hmac.new(secret, b"", hashlib.sha256).hexdigest()
