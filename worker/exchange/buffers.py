"""The memory in which gradients are written and added before they are sent."""

from __future__ import annotations

import itertools

import numpy as np

from paramserver.wire.tensors.layout import Array, Layout
from paramserver.wire.transport.shared_memory import SharedVector

#: A buffer is freed after this many turns without use, for example when other workers have taken over shards.
MAX_IDLE_TURNS = 4


class Buffer:
    """A flat vector for a gradient or a sum of gradients, and views of its tensors."""

    def __init__(self, number: int, layout: Layout, is_shared: bool) -> None:
        self.number = number
        #: None if no other process needs the vector.
        self.shared = SharedVector.create(layout.size, layout.dtype) if is_shared else None
        self.flat: Array = np.empty(layout.size, layout.dtype) if self.shared is None else self.shared.values
        self.views = layout.views(self.flat)
        #: The first shard of the push that the buffer holds; None if it has been reused since.
        self.pushed_shard: int | None = None
        #: The version of θ that a server computes from this buffer in shared memory; None if no server needs it.
        self.lent_until_version: int | None = None
        #: Whether a server has ever read it in shared memory, and so keeps it mapped.
        self.was_lent = False
        #: The last turn in which the buffer was acquired.
        self.last_used_turn = 0


class SendBuffers:
    """A pool of buffers. A worker that adds 2ⁿ shards in order needs n + 1 of them, or n with `add_directly`."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._all: list[Buffer] = []
        self._free: list[Buffer] = []
        self._numbers = itertools.count()
        self._turn = 0
        #: The buffer of the last push that began at each shard.
        self._last_pushed: dict[int, Buffer] = {}

    def begin(self, version: int) -> None:
        """Begin work at this version of θ: free all buffers except those that a server has yet to apply."""
        self._turn += 1
        # Free the newest buffer if it is idle, unless a server has mapped it, in which case no memory would be saved.
        if self._all and self._all[-1].last_used_turn < self._turn - MAX_IDLE_TURNS and not self._all[-1].was_lent:
            self._all.pop().pushed_shard = None
            self._last_pushed = {
                shard: buffer for shard, buffer in self._last_pushed.items() if buffer.pushed_shard == shard
            }
        self._free = [buffer for buffer in reversed(self._all) if (buffer.lent_until_version or 0) <= version]

    def acquire(self, is_shared: bool) -> Buffer:
        """Return a free buffer; a new one is in shared memory if `is_shared` is set."""
        if not self._free:
            self._all.append(Buffer(next(self._numbers), self._layout, is_shared))
            self._free.append(self._all[-1])
        buffer = self._free.pop()
        buffer.pushed_shard = None
        buffer.last_used_turn = self._turn
        return buffer

    def release(self, buffer: Buffer) -> None:
        """Return a buffer to the pool, because its values are no longer needed."""
        self._free.append(buffer)

    def record_push(self, buffer: Buffer, shard: int, version: int, is_lent: bool) -> None:
        """Record a push at a version of θ. If `is_lent`, the buffer must not change until the next version."""
        buffer.pushed_shard = shard
        self._last_pushed[shard] = buffer
        if is_lent:
            buffer.lent_until_version = version + 1
            buffer.was_lent = True
        else:
            self.release(buffer)

    def last(self, shard: int) -> Buffer | None:
        """Return the buffer with the last push that began at a shard; None if it was overwritten."""
        buffer = self._last_pushed.get(shard)
        return buffer if buffer is not None and buffer.pushed_shard == shard else None
