"""Encodes gradients for jobs with compression."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import chain

import numpy as np

from paramserver.models.array_values import check_flat
from paramserver.wire.errors import ModelError, NotFinite
from paramserver.wire.job.methods import Methods
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.codecs import Origin, codec_named, covering, vector_codec
from paramserver.wire.tensors.layout import GRID, Array, Layout, is_finite
from paramserver.wire.tensors.partitions import partition_layouts
from paramserver.wire.tensors.sum_tree import Node, name_of
from paramserver.worker.exchange.chunks import Chunk, Chunks, LazyChunks


class Encoder:
    """Encodes the gradients of one job. Each server gets its part, in chunks of `sizes[server]` elements.

    The decoded values do not depend on the number of servers.

    With error feedback, the residual is kept here for the shard's next push. It is lost if another worker takes over
    the shard.
    """

    def __init__(self, job: Job, methods: Methods, layout: Layout, sizes: Sequence[int]) -> None:
        self._wire = job.wire
        self._seed = job.train.seed
        self._in_rounds = job.train.mode == "sync"
        self._layout = layout
        self._chunk_sizes = sizes
        self._codec = codec_named(job.wire.push)
        self._vector_codec = vector_codec(job, methods, layout)
        parts = partition_layouts(layout, job)
        #: For each server, its own range of the vector, and the enclosing range that it needs for decoding.
        self._ranges = [slice(part.start, part.start + part.size) for part in parts]
        self._covering = [covering(part, self._codec) for part in parts]
        #: For each shard, its next step and the residual for that step.
        self._residuals: dict[int, tuple[int, Array]] = {}

    def encode(self, flat: Array, node: Node, step: int, in_place: bool = False) -> list[list[Chunk]]:
        """Return the chunks of a gradient, or of the sum of a subtree, for each server.

        This may overwrite `flat`. With `in_place`, `flat` holds the decoded values afterwards.

        Raises:
            ModelError: if a value is not finite, or exceeds the range of the codec.
        """
        codec = self._codec
        if codec is None:
            return self._encode_whole(flat, node[0], step)
        encode = partial(self._encode_chunk, flat, node, step)
        plain = self._split(flat, self._covering)
        encoded = [
            [(start, encode(span.start + start, values)) for start, values in chunks]
            for span, chunks in zip(self._covering, plain, strict=True)
        ]
        if in_place:
            for (_, data), (_, values) in zip(chain(*encoded), chain(*plain), strict=True):
                codec.decode(data.data, values)
        return encoded

    def round(self, flat: Array, node: Node, step: int, span: slice) -> None:
        """Change a range of `flat`, which starts at a multiple of `GRID`, to the values that a message would deliver.

        Raises:
            ModelError: as `encode`.
        """
        assert self._codec is not None
        buffer = np.empty(self._codec.nbytes(min(GRID, flat.size)), np.uint8)
        for start in range(span.start, span.stop, GRID):
            values = flat[start : min(start + GRID, span.stop)]
            self._codec.decode(self._encode_chunk(flat, node, step, start, values, buffer).data, values)

    def encode_lazily(self, flat: Array, node: Node, step: int) -> list[Chunks]:
        """Return the chunks of a gradient for each server, as `encode` does.

        For a single server and a built-in codec, each chunk is encoded when it is needed, so `flat` must not change
        until then. With several servers, everything is encoded first. Otherwise one server could receive its part
        before encoding fails for another.

        Raises:
            ModelError: as `encode`, now or when a chunk is encoded.
        """
        codec = self._codec
        if codec is None or len(self._ranges) > 1:
            return [*self.encode(flat, node, step)]
        [plain] = self._split(flat, self._ranges)
        buffer = np.empty(codec.nbytes(min(flat.size, self._chunk_sizes[0])), np.uint8)
        return [LazyChunks(plain, partial(self._encode_chunk, flat, node, step, buffer=buffer))]

    @np.errstate(over="ignore", invalid="ignore")  # `_check_finite` reports it.
    def _encode_whole(self, flat: Array, shard: int, step: int) -> list[list[Chunk]]:
        """Encode with a user's compressor. Error feedback adds the residual first, and keeps what is not sent.

        Source: Karimireddy et al., "Error Feedback Fixes SignSGD and other Gradient Compression Schemes", 2019,
        algorithm 2.
        """
        assert self._vector_codec is not None
        # Check first, to keep NaN and infinity out of the residual.
        check_flat(flat, self._layout, f"shard {shard}, step {step}: ")
        origin = Origin(self._seed, shard, step, 0)
        for_step, residual = self._residuals.pop(shard, (None, 0.0))
        if for_step == step:
            flat += residual
        elif self._in_rounds:
            # Drop older residuals: all shards are at the same step, so these belong to shards that were reassigned.
            self._residuals = {other: entry for other, entry in self._residuals.items() if entry[0] >= step}
        self._check_finite(flat, flat, origin)
        if self._wire.flushes_residual(step):
            return self._split(flat, self._ranges)
        whole = flat.copy()
        coded = self._vector_codec.encode(whole, origin)
        # Pass a copy, because the user's method may overwrite its argument.
        self._vector_codec.decode(coded.copy(), flat, origin)
        if self._wire.has_residual:
            self._residuals[shard] = step + 1, whole - flat
        return self._split(coded, [slice(None)])

    def _encode_chunk(
        self, flat: Array, node: Node, step: int, offset: int, values: Array, buffer: Array | None = None
    ) -> Array:
        """Return the bytes for some values of `flat`, at the start of `buffer` if there is one."""
        assert self._codec is not None
        nbytes = self._codec.nbytes(values.size)
        origin = Origin(self._seed, node[0], step, offset, node[1])
        out = np.empty(nbytes, np.uint8) if buffer is None else buffer[:nbytes]
        if not self._codec.encode(values, out, origin):
            check_flat(flat, self._layout, f"{name_of(node)}, step {step}: ")
            decoded = np.empty_like(values)
            self._codec.decode(out.data, decoded)
            self._check_finite(values, decoded, origin)
        return out

    def _split(self, vector: Array, spans: list[slice]) -> list[list[Chunk]]:
        """Cut these ranges of a vector into chunks. Offsets count from the start of each range."""
        parts = [vector[span] for span in spans]
        return [
            [(start, part[start : start + size]) for start in range(0, part.size, size)]
            for part, size in zip(parts, self._chunk_sizes, strict=True)
        ]

    def _check_finite(self, values: Array, decoded: Array, origin: Origin) -> None:
        if is_finite(decoded):
            return
        index = int(np.argmax(~np.isfinite(decoded)))
        name, element = self._layout.locate(origin.offset + index)
        kind = ModelError if np.isfinite(values[index]) else NotFinite
        raise kind(
            f"{name_of((origin.shard, origin.shards))}, step {origin.step}: the gradient's sum over the batch is "
            f"{values[index]:g} at element {element} of {name!r}, which exceeds the range of wire.push = "
            f"{self._wire.push!r}; use 'full' or a smaller batch"
        )
