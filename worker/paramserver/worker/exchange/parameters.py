"""The worker's view of θ, updated from messages or from the server's memory."""

from __future__ import annotations

import asyncio

import numpy as np

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.codecs import Codec, Origin, codec_named
from paramserver.wire.errors import ProtocolError
from paramserver.wire.job import Job
from paramserver.wire.layout import GRID, Array, Layout
from paramserver.wire.parameter_partitions import parts_of
from paramserver.wire.transport.shared_memory import SharedVector
from paramserver.worker.exchange.chunks import bytes_of_chunk, read_chunk
from paramserver.worker.exchange.other_servers import OtherServers


class LocalParameters:
    """Read-only views of the tensors of θ, in a local copy or in the server's memory.

    Raises:
        ProtocolError: if the server names memory that cannot be mapped.
    """

    def __init__(self, described: pb.Layout, job: Job) -> None:
        self.layout = layout = Layout.from_proto(described.tensors, job.train.dtype)
        #: The part of θ that each server holds, the coordinator first.
        self.parts = parts_of(layout, job)
        self._codec = codec_named(job.wire.pull)
        #: An error message naming the parameter that exceeds the range of the codec; empty if none does.
        self.fault = ""
        #: The server's memory, if θ has to be copied from there.
        self._shared: SharedVector | None = None
        if described.HasField("theta"):
            memory = described.theta
            self._shared = SharedVector.open(memory.pid, memory.descriptor, self.parts[0].size, layout.dtype)
        self.shares_memory = self._shared is not None
        self.nbytes = layout.size * layout.dtype.itemsize
        needs_no_copy = not described.moves and self._codec is None and len(self.parts) == 1
        if self._shared is not None and needs_no_copy:
            flat, self._shared = self._shared.values, None
        else:
            flat = np.empty(layout.size, layout.dtype)
        self._flat: Array = flat
        #: The part of `_flat` that the server, or the coordinator of several, holds.
        self._part = self.parts[0].part_of(flat)
        readonly = flat.view()
        readonly.flags.writeable = False
        self.views = layout.views(readonly)

    def destination(self, offset: int, nbytes: int) -> memoryview | None:
        """Return the memory that can receive a chunk in place; None if θ is shared or the chunk needs decoding."""
        return None if self.shares_memory or self._codec is not None else bytes_of_chunk(self._part, offset, nbytes)

    def receive(self, offset: int, payload: memoryview) -> None:
        """Store a chunk of θ from a message.

        Raises:
            ProtocolError: if the chunk does not fit.
        """
        if self.shares_memory:
            raise ProtocolError("the server sent parameters to a worker that shares its memory")
        if not read_chunk(self._part, offset, payload, self._codec):
            self._find_fault(self._part)

    def refresh(self, version: int) -> int:
        """Copy θ from shared memory if necessary, and return its version.

        The result is the `version` that the server granted, or a later one if the memory has been updated since.
        """
        if self._shared is not None:
            found = self._shared.copy_whole(self._part)
            # The other servers may not have this later version yet.
            version = found if self._part.size == self._flat.size else version
            if self._codec is not None:
                self._round(self._codec, self._part)
        return version

    async def fetch(self, work: pb.Work, others: OtherServers) -> None:
        """Fetch the parts of the other servers, at the version of the work or a later one."""
        if not any(assignment.kind == pb.Assignment.KIND_GRADIENT for assignment in work.assignments):
            return
        fetches = (
            other.fetch(work.version, part.part_of(self._flat), self._codec, work.in_step)
            for other, part in zip(others, self.parts[1:], strict=True)
        )
        finite = all(await asyncio.gather(*fetches))
        if self._shared is not None and self._codec is not None:
            self._round(self._codec, self._flat[self._part.size :])
        elif not finite:
            self._find_fault(self._flat)

    def _round(self, codec: Codec, values: Array) -> None:
        """Encode and decode values in place, so that they equal what a message would deliver."""
        encoded = np.empty(codec.nbytes(min(GRID, values.size)), np.uint8)
        for start in range(0, values.size, GRID):
            block = values[start : start + GRID]
            part = encoded[: codec.nbytes(block.size)]
            codec.encode(block, part, Origin(0, 0, 0, start))
            if not codec.decode(part.data, block):
                self._find_fault(values)

    def _find_fault(self, values: Array) -> None:
        """Note the first parameter that is not finite; `values` is the coordinator's part of θ, or the end of θ."""
        offset = 0 if values is self._part else self._flat.size - values.size
        name, element = self.layout.locate(offset + int(np.flatnonzero(~np.isfinite(values))[0]))
        self.fault = f"parameter {name!r} exceeds the range of wire.pull at element {element}; use 'full'"
