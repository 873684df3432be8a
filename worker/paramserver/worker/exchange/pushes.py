"""Sends gradients to the servers: from shared memory, or in one or more messages."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.codecs import chunk_elements
from paramserver.wire.job import Job
from paramserver.wire.layout import Array, Layout, pack
from paramserver.wire.transport.framing import Message, frame
from paramserver.wire.transport.shared_memory import SharedVector
from paramserver.worker.compute import Gradient
from paramserver.worker.exchange.chunks import Chunks, in_chunks, send_chunks
from paramserver.worker.exchange.compression import Encoder
from paramserver.worker.exchange.embedding_rows import RowExchanges, Wanted
from paramserver.worker.exchange.other_servers import OtherServers
from paramserver.worker.exchange.parameters import LocalParameters
from paramserver.worker.exchange.stream import Stream
from paramserver.worker.models.model import check_finite, check_flat


class Buffer:
    """A flat vector for a gradient, and views of its tensors."""

    def __init__(self, flat: Array, layout: Layout) -> None:
        self.flat = flat
        self.views = layout.views(flat)


class SendBuffers:
    """Buffers for gradients: a vector in shared memory for each shard, or the rows of one array."""

    def __init__(self, layout: Layout, shares_memory: bool) -> None:
        self._layout = layout
        self._shares_memory = shares_memory
        self._slots: dict[int, tuple[SharedVector, Buffer]] = {}
        self._array: Array = np.empty((0, layout.size), layout.dtype)
        self._rows: list[Buffer] = []
        #: The row of each shard's last gradient, and the shard whose gradient each row holds.
        self._row_of: dict[int, int] = {}
        self._shard_in: dict[int, int] = {}
        if not shares_memory:
            self.rows(1)

    def rows(self, count: int) -> Array:
        """Return the first `count` rows, shape (count, elements of θ), which can be sent as one payload."""
        if len(self._array) < count:
            self._array = np.empty((count, self._layout.size), self._layout.dtype)
            self._rows = [Buffer(row, self._layout) for row in self._array]
            self._shard_in = {}
        return self._array[:count]

    def last(self, shard: int) -> Buffer | None:
        """Return the buffer with the shard's last gradient; None if it was overwritten."""
        if shard in self._slots:
            return self._slots[shard][1]
        row = self._row_of.get(shard, -1)
        return self._rows[row] if self._shard_in.get(row) == shard else None

    def get(self, shard: int, row: int) -> tuple[Buffer, pb.Slot | None]:
        """Return the buffer for a shard's next gradient, and a message announcing it if it is new shared memory."""
        if not self._shares_memory:
            self._row_of[shard], self._shard_in[row] = row, shard
            return self._rows[row], None
        if shard in self._slots:
            return self._slots[shard][1], None
        shared = SharedVector.create(self._layout.size, self._layout.dtype)
        buffer = Buffer(shared.values, self._layout)
        self._slots[shard] = shared, buffer
        return buffer, pb.Slot(shard=shard, memory=pb.SharedMemory(pid=os.getpid(), descriptor=shared.descriptor))


class PackedGradient(NamedTuple):
    """A gradient that is ready to be sent."""

    #: Its shard, step, sample count and loss.
    push: pb.Push
    #: The sum over its samples, as one vector.
    values: Array
    #: The number of its embedding rows on each server other than the coordinator.
    other_rows: Sequence[int]


class Pushes:
    """Sends the gradients of one job to all servers.

    Args:
        stream: the stream to the server, or to the coordinator of several.
        others: the other servers.
        job: the job.
        layout: the server's description of θ.
        parameters: the local parameters, made from the same layout.
        rows: exchanges the rows of the job's tables; None without tables.
        chunk_bytes: maximum number of tensor bytes in a message on a gRPC stream.
    """

    def __init__(
        self,
        stream: Stream,
        others: OtherServers,
        job: Job,
        layout: pb.Layout,
        parameters: LocalParameters,
        rows: RowExchanges | None,
        chunk_bytes: int,
    ) -> None:
        self._stream, self._others = stream, others
        self._parameters, self._layout = parameters, parameters.layout
        self._rows = rows
        self._chunk_bytes = chunk_bytes
        streams = [stream, *(other.stream for other in others)]
        #: Maximum number of tensor bytes in a message to each server.
        self._limits = [(each.uses_data_channel and layout.chunk_bytes) or chunk_bytes for each in streams]
        self._buffers = SendBuffers(parameters.layout, parameters.shares_memory)
        #: None if gradients are sent as they are.
        self._encoder: Encoder | None = None
        if job.wire.push != "full":
            self._encoder = Encoder(job, parameters.layout, [chunk_elements(job, limit) for limit in self._limits])
        fits = self._encoder is None and parameters.nbytes <= self._limits[0]
        #: Whether the first server gets a gradient in one message, without encoding or cutting.
        self._is_one_message = parameters.shares_memory or (fits and not others)

    async def buffer(self, shard: int, row: int = 0) -> Buffer:
        """Return the buffer for a shard's next gradient. Gradients that are sent together need different rows."""
        buffer, slot = self._buffers.get(shard, row)
        if slot is not None:
            for other in self._others:
                await other.stream.send(pb.TrainRequest(slot=slot))
            await self._stream.send(pb.TrainRequest(slot=slot))
        return buffer

    async def prepare(
        self, assignment: pb.Assignment, version: int, gradient: Gradient, buffer: Buffer, wanted: Mapping[str, Wanted]
    ) -> PackedGradient:
        """Write a gradient to its buffer, and send the gradients of its table rows, which have to arrive first.

        Raises:
            ModelError: if a value cannot be encoded or is not finite. Without tables, the server checks the latter.
        """
        pack(gradient.arrays, buffer.views, scale=gradient.samples)
        where = f"shard {assignment.shard}, step {assignment.step}: "
        if self._rows is not None:
            check_flat(buffer.flat, self._layout, where)
        push = pb.Push(
            shard=assignment.shard,
            term=assignment.term,
            step=assignment.step,
            version=version,
            samples=gradient.samples,
            loss=gradient.loss,
            shared=self._parameters.shares_memory,
        )
        if push.shared and self._encoder is not None:
            # Shared memory saves no bytes, but the values must be those that a message would deliver.
            self._encoder.encode(buffer.flat, push.shard, push.step, in_place=True)
        if self._rows is None:
            return PackedGradient(push, buffer.flat, [0] * len(self._others))
        sums = {name: w.gather(gradient.arrays[name], gradient.samples) for name, w in wanted.items()}
        check_finite(sums, where)
        push.rows, *other_rows = await self._rows.push(assignment, {name: w.keys for name, w in wanted.items()}, sums)
        return PackedGradient(push, buffer.flat, other_rows)

    async def send(self, gradient: PackedGradient, pull: bool, in_step: bool) -> None:
        """Send a gradient. With `pull`, also ask for the next work; `in_step` comes from the current work."""
        message = pb.TrainRequest(push=gradient.push)
        push, flat = message.push, gradient.values
        if pull:
            self._stream.destination = self._parameters.destination
        chunks, *other_chunks = self._chunks(flat, push)
        if other_chunks:
            parts = zip(self._others, other_chunks, gradient.other_rows, strict=True)
            await asyncio.gather(*(other.push(push, part, rows, asks=pull and in_step) for other, part, rows in parts))
        if self._is_one_message:
            push.pull = pull
            await self._stream.send(message, None if push.shared else flat)
            return

        def framed(start: int, chunk: Array, is_last: bool) -> Message:
            push.offset, push.pull = start, pull and is_last
            return frame(message, chunk)

        await send_chunks(self._stream, chunks, framed)

    def _chunks(self, flat: Array, push: pb.Push) -> list[Chunks]:
        """Return the chunks of a gradient for every server; none if the gradient needs only one message."""
        if self._is_one_message:
            return [[]] * len(self._limits)
        if self._encoder is not None:
            # If θ is small, a server may hold none of it. It still counts gradients, so it gets an empty chunk.
            nothing = [(0, np.empty(0, np.uint8))]
            return [chunks or nothing for chunks in self._encoder.encode_lazily(flat, push.shard, push.step)]
        parts = zip(self._parameters.parts, self._limits, strict=True)
        return [in_chunks(part.part_of(flat), limit) for part, limit in parts]

    def fit_one_message(self, assignments: Sequence[pb.Assignment]) -> bool:
        """Return whether the gradients of these assignments can be sent with `send_together`."""
        if self._rows is not None or self._others:
            return False
        if any(assignment.kind != pb.Assignment.KIND_GRADIENT for assignment in assignments):
            return False
        if self._encoder is not None and len({assignment.step for assignment in assignments}) > 1:
            # Encoded gradients of different steps may differ in length.
            return False
        return self._parameters.shares_memory or len(assignments) * self._parameters.nbytes <= self._chunk_bytes

    def reserve_rows(self, count: int) -> None:
        """Make room for gradients that will be sent together."""
        if not self._parameters.shares_memory:
            self._buffers.rows(count)

    async def send_together(self, gradients: Sequence[PackedGradient]) -> None:
        """Send the gradients in buffer rows 0, 1, … in one message, and ask for the next work."""
        message = pb.TrainRequest(pushes=pb.Pushes(pushes=[gradient.push for gradient in gradients]))
        message.pushes.pushes[-1].pull = True
        payload = None if self._parameters.shares_memory else self._buffers.rows(len(gradients))
        if payload is not None and self._encoder is not None:
            encoded = [self._encoder.encode(g.values, g.push.shard, g.push.step)[0] for g in gradients]
            payload = np.concatenate([chunk for chunks in encoded for _, chunk in chunks])
        await self._stream.send(message, payload)

    def check_last(self, shard: int, step: int) -> None:
        """Check the last gradient of a shard again, after the server has refused it.

        Raises:
            NotFinite: if it holds NaN or infinity, which means that the model is at fault.
        """
        buffer = self._buffers.last(shard)
        if buffer is not None:
            check_flat(buffer.flat, self._layout, f"shard {shard}, step {step}: ")
