"""Codecs that compress gradients and parameters. Workers and servers select them with the same functions."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np

from paramserver.wire.errors import TensorError
from paramserver.wire.job.methods import Methods
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.codecs.bfloat16 import BFloat16
from paramserver.wire.tensors.codecs.changes import Changes
from paramserver.wire.tensors.codecs.codec import Codec, Origin
from paramserver.wire.tensors.codecs.custom import CustomCompressor
from paramserver.wire.tensors.codecs.int4 import Int4
from paramserver.wire.tensors.codecs.int8 import Int8
from paramserver.wire.tensors.layout import GRID, Array, Layout

__all__ = [
    "Changes",
    "Codec",
    "Origin",
    "chunk_elements",
    "codec_named",
    "covering",
    "pull_codecs",
    "round_in_place",
    "vector_codec",
]

_CODECS: dict[str, Callable[[], Codec]] = {"bf16": BFloat16, "int8": Int8, "int4": Int4}


def codec_named(name: str) -> Codec | None:
    """Return the codec for a value of `wire.push` or `wire.pull`; None for "full", and for a `vector_codec`."""
    return _CODECS[name]() if name in _CODECS else None


def pull_codecs(job: Job, part: Layout) -> tuple[Codec | None, Changes | None]:
    """Return the codec for the values of a part of θ, and the one for its changes. A job has at most one of them."""
    codec = codec_named(job.wire.pull)
    if codec is not None and job.wire.pulls_changes:
        return None, Changes(job, part, codec)
    return codec, None


def vector_codec(job: Job, methods: Methods, layout: Layout) -> CustomCompressor | None:
    """Return the codec that encodes the whole vector of a gradient at once; None if the job uses no such codec."""
    return None if methods.compressor is None else CustomCompressor(layout, methods.compressor, job.wire.push)


def covering(part: Layout, codec: Codec | None) -> slice:
    """Return the range of the whole vector that a server needs to decode its part.

    Blocks are the same for any number of servers. A block that two servers share is sent to both.
    """
    start = part.start
    stop = part.start + part.size
    if codec is None or not part.size:
        return slice(start, stop)
    aligned_start = start // codec.block * codec.block
    aligned_stop = math.ceil(stop / codec.block) * codec.block
    return slice(aligned_start, min(aligned_stop, part.whole.size))


def round_in_place(codec: Codec, values: Array, origin: Origin) -> bool:
    """Change values to those that a message would deliver, and return whether all are finite."""
    encoded = np.empty(codec.nbytes(min(GRID, values.size)), np.uint8)
    is_finite = True
    for start in range(0, values.size, GRID):
        block = values[start : start + GRID]
        data = encoded[: codec.nbytes(block.size)]
        codec.encode(block, data, origin._replace(offset=origin.offset + start))
        try:
            if not codec.decode(data.data, block):
                is_finite = False
        except TensorError:
            is_finite = False
    return is_finite


def chunk_elements(job: Job, chunk_bytes: int) -> int:
    """Return the number of values in a chunk: twice as many if pushes and pulls both have two bytes per value."""
    elements = chunk_bytes // np.dtype(job.train.dtype).itemsize
    return 2 * elements if job.wire.push == job.wire.pull == "bf16" else elements
