"""Splits vectors into one chunk per message, and reassembles received chunks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass

import numpy as np

from paramserver.wire.errors import ProtocolError
from paramserver.wire.tensors.codecs import Codec
from paramserver.wire.tensors.layout import Array, read_values

#: The part of a vector that one message carries: its offset in elements, and its values or their encoded bytes.
Chunk = tuple[int, Array]


@dataclass(frozen=True, slots=True)
class LazyChunks:
    """Chunks that are encoded on demand into one buffer, so that each is still in the cache when it is sent."""

    plain: list[Chunk]
    #: Maps offset and values to bytes, which are valid until the next call.
    encode: Callable[[int, Array], Array]

    def __len__(self) -> int:
        return len(self.plain)

    def __iter__(self) -> Iterator[Chunk]:
        return ((start, self.encode(start, values)) for start, values in self.plain)


#: The chunks of a gradient for one server.
Chunks = list[Chunk] | LazyChunks


def split_into_chunks(flat: Array, chunk_bytes: int) -> list[Chunk]:
    """Return the chunks of a vector, at least one, each with its offset."""
    if flat.nbytes <= chunk_bytes:
        return [(0, flat)]
    size = chunk_bytes // flat.itemsize
    return [(start, flat[start : start + size]) for start in range(0, flat.size, size)]


def block_slices(count: int, size: int) -> Iterator[slice]:
    """Yield consecutive blocks of up to `size` of `count` items; none if there are no items."""
    return (slice(start, min(start + size, count)) for start in range(0, count, size))


def read_chunk(out: Array, offset: int, payload: memoryview, codec: Codec | None) -> tuple[int, bool]:
    """Decode a chunk to its place in a vector. Return the offset of its end, and whether all values are finite.

    Raises:
        ProtocolError: if it does not fit.
    """
    if codec is None:
        values = read_values(payload, out.dtype, offset, out.size)
        # If the chunk was received in place, numpy notices that both are the same memory, and copies nothing.
        out[offset : offset + values.size] = values
        return offset + values.size, True
    count = payload.nbytes // codec.nbytes(1)
    if count == 0 or offset + count > out.size or payload.nbytes != codec.nbytes(count):
        raise ProtocolError(f"a chunk of {payload.nbytes} bytes of θ at offset {offset} does not fit")
    return offset + count, codec.decode(payload, out[offset : offset + count])


def chunk_destination(out: Array, offset: int, nbytes: int) -> memoryview | None:
    """Return the bytes of a vector that a chunk fills, or None if it does not fit."""
    start = offset * out.itemsize
    fits = nbytes % out.itemsize == 0 and start + nbytes <= out.nbytes
    return out.view(np.uint8).data[start : start + nbytes] if fits else None
