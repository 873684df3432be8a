"""Decodes and checks gradients that arrive encoded."""

from __future__ import annotations

import numpy as np

from paramserver.wire.errors import ModelError, TensorError
from paramserver.wire.job.methods import Methods
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.codecs import Origin, codec_named, covering, vector_codec
from paramserver.wire.tensors.layout import Array, Layout, is_finite, read_values


class Decoder:
    """Decodes chunk by chunk. The format of every step's push follows from the job.

    A server that holds a part of θ may receive more than its part, see `covering`.
    """

    def __init__(self, job: Job, methods: Methods, layout: Layout) -> None:
        self._wire = job.wire
        self._layout = layout
        self._codec = codec_named(job.wire.push)
        self._seed = job.train.seed
        self._vector_codec = vector_codec(job, methods, layout)
        received_range = covering(layout, self._codec)
        #: Number of elements in a compressed push.
        self._size = (
            received_range.stop - received_range.start if self._vector_codec is None else self._vector_codec.size
        )
        #: Number of received elements that precede this server's part.
        self.leading_elements = layout.start - received_range.start
        #: The range of the whole vector that is received, if that is more than this server's part; otherwise None.
        self.covering = received_range if received_range.stop - received_range.start > layout.size else None

    def size(self, step: int) -> int:
        """Return the number of elements of a push."""
        return self._layout.size if self._wire.flushes_residual(step) else self._size

    def nbytes(self, step: int) -> int:
        """Return the number of bytes of a push, in one message or in chunks."""
        size = self.size(step)
        if self._codec is None:
            return size * self._layout.dtype.itemsize
        return self._codec.nbytes(size)

    def read(self, payload: memoryview, offset: int, step: int, chunk: int) -> tuple[Array, bool]:
        """Decode the chunk of up to `chunk` elements at `offset`; return its values and whether all are finite.

        Raises:
            TensorError: if there is no such chunk, or its bytes are invalid.
        """
        size = self.size(step)
        if self._codec is None:
            values = read_values(payload, self._layout.dtype, offset, size)
            finite = is_finite(values)
            if not finite and not self._wire.flushes_residual(step):
                # Compressed numbers do not map to tensors, so the error cannot name one.
                raise TensorError("a compressed number is not finite")
            return values, finite
        count = min(chunk, size - offset)
        if count < 1 or payload.nbytes != self._codec.nbytes(count):
            raise TensorError(f"received a chunk of {payload.nbytes} bytes, which is not the length of {count} values")
        values = np.empty(count, np.float32)
        return values, self._codec.decode(payload, values)

    def assemble(self, chunks: list[Array], shard: int, step: int) -> list[Array]:
        """Return the gradient from all its decoded chunks, in one or more pieces; see also `covering`.

        Raises:
            TensorError: if a value is not finite.
        """
        if self._wire.flushes_residual(step) or self._vector_codec is None:
            return chunks
        flat = np.empty(self._layout.size, np.float32)
        try:
            self._vector_codec.decode(np.concatenate(chunks), flat, Origin(self._seed, shard, step, 0))
        except ModelError as error:
            # Blame the push: a user's compressor can decode its own output, which the worker has checked.
            raise TensorError(str(error)) from None
        return [flat]
