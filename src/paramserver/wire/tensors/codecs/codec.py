"""The interface of codecs, which encode values in fewer bytes.

A codec has no state: equal arguments give equal bytes in every process. It encodes ranges of the flat vector that
start at a multiple of `layout.GRID` elements, so that its blocks do not depend on how the vector was cut.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

from paramserver.wire.tensors.layout import Array


class Origin(NamedTuple):
    """Identifies a range of values, and so determines the random bits for rounding them."""

    seed: int
    shard: int
    step: int
    #: Index of the first value within the flat vector.
    offset: int
    #: The values are the sum over this many shards, from `shard` on.
    shards: int = 1


class Codec(Protocol):
    """Encodes and decodes ranges of float32 values."""

    #: Number of values that are encoded together.
    block: int

    def nbytes(self, count: int) -> int:
        """Return the encoded length of `count` values."""

    def encode(self, values: Array, out: Array, origin: Origin) -> bool:
        """Encode into `out`, which is uint8 of shape (nbytes(values.size),); return whether all values stay finite."""

    def decode(self, payload: memoryview, out: Array) -> bool:
        """Write the values to `out`, float32, and return whether all are finite.

        The payload has nbytes(out.size) bytes. It may come from a hostile peer.

        Raises:
            TensorError: if the bytes are not a valid encoding.
        """
