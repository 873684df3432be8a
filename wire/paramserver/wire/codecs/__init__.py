"""Codecs that compress gradients and parameters. Workers and servers choose them by the same functions."""

from __future__ import annotations

from functools import lru_cache

import numpy as np

from paramserver.wire.codecs.bfloat16 import BFloat16
from paramserver.wire.codecs.codec import Codec, Origin
from paramserver.wire.codecs.float16 import Float16
from paramserver.wire.codecs.int8 import Int8
from paramserver.wire.codecs.own import OwnCompressor
from paramserver.wire.errors import TensorError
from paramserver.wire.job import Job, WireSection
from paramserver.wire.layout import Array, Layout
from paramserver.wire.methods import is_own

__all__ = [
    "Codec",
    "Origin",
    "chunk_elements",
    "covering",
    "decode_chunk",
    "halves",
    "pull_codec",
    "push_codec",
    "vector_codec",
]


def pull_codec(wire: WireSection) -> Codec | None:
    """Return the codec of parameters in messages to a worker; None if they are not encoded."""
    return halves(wire.pull)


def push_codec(wire: WireSection) -> Codec | None:
    """Return the codec of gradients; None if they are not encoded, or by a `vector_codec`."""
    return Int8() if wire.push == "int8" else halves(wire.push)


@lru_cache
def halves(name: str) -> Codec | None:
    """Return the codec `bf16` or `fp16`; None for every other name."""
    if name == "bf16":
        return BFloat16()
    return Float16() if name == "fp16" else None


def vector_codec(job: Job, layout: Layout) -> OwnCompressor | None:
    """Return the codec that encodes the whole vector of a gradient at once; None if the job has another one."""
    return OwnCompressor(layout, job.wire.push) if is_own(job.wire.push) else None


def covering(part: Layout, codec: Codec | None) -> slice:
    """Return the range of the whole vector that a server needs to decode its part.

    Blocks are the same for any number of servers. A block that two servers share is sent to both.
    """
    start, stop = part.start, part.start + part.size
    if codec is None or not part.size:
        return slice(start, stop)
    return slice(start // codec.block * codec.block, min(-(-stop // codec.block) * codec.block, part.whole.size))


def chunk_elements(job: Job, chunk_bytes: int) -> int:
    """Return the number of values in a chunk: twice as many if pushes and pulls both have two bytes per value."""
    elements = chunk_bytes // np.dtype(job.train.dtype).itemsize
    return 2 * elements if {job.wire.push, job.wire.pull} <= {"bf16", "fp16"} else elements


def decode_chunk(codec: Codec, payload: memoryview, count: int) -> tuple[Array, bool]:
    """Decode a chunk of `count` values from a peer; return them, and whether all are finite.

    Raises:
        TensorError: if the payload has another length.
    """
    if count < 1 or payload.nbytes != codec.nbytes(count):
        raise TensorError(f"received a chunk of {payload.nbytes} bytes, which is not the length of {count} values")
    out = np.empty(count, np.float32)
    return out, codec.decode(payload, out)
