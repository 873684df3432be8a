"""Sends the change of θ in one update with 8 or 4 bits per value (`wire.pull`). θ itself would need more bits.

The server rounds its own update, so θ is the same on the server and on every worker. A worker that has the previous
version receives the encoded change. All others receive θ in full precision, or read it in shared memory.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.codecs.codec import Codec, Origin
from paramserver.wire.tensors.layout import GRID, Array, Layout

# Shard numbers reserved for the `Origin` of a change, so that it never shares a random stream with a gradient.
_SHARD = 2**16 - 1
_SHARDS = 2**16


class Changes:
    """Encodes and applies the changes of one server's part of θ, which starts at a multiple of the codec's block.

    A change is the encodings of consecutive ranges of `GRID` values, back to back.
    """

    def __init__(self, job: Job, part: Layout, codec: Codec) -> None:
        self._seed = job.train.seed
        self._part = part
        self._codec = codec
        self.nbytes = part.size // GRID * codec.nbytes(GRID) + codec.nbytes(part.size % GRID)

    @np.errstate(over="ignore", invalid="ignore")
    def round(self, theta: Array, base: Array, version: int) -> Array | None:
        """Round the change from `base` to `theta` in place, and return its bytes; None if it is not finite."""
        coded = np.empty(self.nbytes, np.uint8)
        for place, data in self._ranges(coded):
            origin = Origin(self._seed, _SHARD, version, self._part.start + place.start, _SHARDS)
            if not self._codec.encode(theta[place] - base[place], data, origin):
                return None
        theta[:] = base
        self.apply(coded, theta)
        return coded

    @np.errstate(over="ignore", invalid="ignore")
    def apply(self, coded: Array, theta: Array) -> None:
        """Bring `theta` to the next version.

        Raises:
            TensorError: if the bytes are not a valid encoding.
        """
        scratch = np.empty(min(GRID, theta.size), np.float32)
        for place, data in self._ranges(coded):
            change = scratch[: place.stop - place.start]
            self._codec.decode(data.data, change)
            theta[place] += change

    def _ranges(self, coded: Array) -> Iterator[tuple[slice, Array]]:
        length = self._codec.nbytes(GRID)
        size = self._part.size
        for number, start in enumerate(range(0, size, GRID)):
            yield slice(start, min(start + GRID, size)), coded[number * length : (number + 1) * length]
