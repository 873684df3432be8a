"""Codecs that compress gradients and parameters. Workers and servers select them with the same functions."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from paramserver.wire.codecs.bfloat16 import BFloat16
from paramserver.wire.codecs.codec import Codec, Origin
from paramserver.wire.codecs.float16 import Float16
from paramserver.wire.codecs.int8 import Int8
from paramserver.wire.codecs.own import OwnCompressor
from paramserver.wire.job import Job
from paramserver.wire.layout import Layout
from paramserver.wire.methods import is_own

__all__ = ["Codec", "Origin", "chunk_elements", "codec_named", "covering", "vector_codec"]

_CODECS: dict[str, Callable[[], Codec]] = {"bf16": BFloat16, "fp16": Float16, "int8": Int8}


def codec_named(name: str) -> Codec | None:
    """Return the codec for a value of `wire.push` or `wire.pull`; None for "full", and for a `vector_codec`."""
    return _CODECS[name]() if name in _CODECS else None


def vector_codec(job: Job, layout: Layout) -> OwnCompressor | None:
    """Return the codec that encodes the whole vector of a gradient at once; None if the job uses no such codec."""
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
