"""Encodes gradients for jobs with compression."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

import numpy as np

from paramserver.wire.codecs import Origin, covering, push_codec, vector_codec
from paramserver.wire.errors import ModelError, NotFinite
from paramserver.wire.job import Job
from paramserver.wire.layout import Array, Layout, is_finite
from paramserver.wire.partitioning import parts_of
from paramserver.worker.models.model import check_flat

#: A piece of an encoded gradient: its offset in elements, and its bytes.
Piece = tuple[int, Array]


class Pieces(Protocol):
    """The pieces of a gradient for one server. If this is not a list, each piece is only valid until the next one."""

    def __len__(self) -> int: ...

    def __iter__(self) -> Iterator[Piece]: ...


class LazyPieces:
    """Encodes each piece when it is needed, always in the same memory: it is still in the cache when it is sent."""

    def __init__(self, chunks: list[Piece], most: int, code: Callable[[int, Array, Array], Array]) -> None:
        """`code` encodes a chunk: (offset, values, buffer of `most` bytes) to the used part of the buffer."""
        self._chunks = chunks
        self._most = most
        self._code = code

    def __len__(self) -> int:
        return len(self._chunks)

    def __iter__(self) -> Iterator[Piece]:
        room = np.empty(self._most, np.uint8)
        for start, chunk in self._chunks:
            yield start, self._code(start, chunk, room)


class Encoder:
    """Encodes the gradients of one job. Each server gets its part, in chunks of `chunks[server]` elements.

    The decoded values do not depend on the number of servers.

    With error feedback, the residual is kept here for the shard's next push. It is lost if another worker takes over
    the shard.
    """

    def __init__(self, job: Job, layout: Layout, chunks: Sequence[int]) -> None:
        self._wire = job.wire
        self._seed = job.train.seed
        self._in_rounds = job.train.mode == "sync"
        self._layout = layout
        self._chunks = chunks
        self._codec = push_codec(job.wire)
        self._vector_codec = vector_codec(job, layout)
        parts = parts_of(layout, job)
        #: For each server: its range of the vector, and the range that it needs to decode it.
        self._own = [slice(part.start, part.start + part.size) for part in parts]
        self._covering = [covering(part, self._codec) for part in parts]
        #: By shard: its next step, and the residual for that step.
        self._residuals: dict[int, tuple[int, Array]] = {}

    def encode(self, flat: Array, shard: int, step: int, in_place: bool = False) -> list[list[Piece]]:
        """Return the pieces of a gradient for each server.

        This destroys the values in `flat`. With `in_place` they become the decoded values.

        Raises:
            ModelError: if a value is not finite, or exceeds the range of the codec.
        """
        what = f"shard {shard}, step {step}"
        if not self._wire.has_residual:
            pieces = self._code(flat, shard, step, what)
            if in_place:
                self._decode(pieces, flat)
            return pieces
        # A value that is not finite must not get into the residual. Without a residual the codec finds it.
        check_flat(flat, self._layout, f"{what}: ")
        return self._encode_some(flat, shard, step, what)

    def pieces(self, flat: Array, shard: int, step: int) -> list[Pieces]:
        """Return the pieces of a gradient for each server, as `encode` does.

        For a single server without error feedback, each piece is encoded when it is needed, so `flat` must not change
        until then. For several servers that would be too late: one could have its part before another's cannot be
        encoded.

        Raises:
            ModelError: as `encode`, now or when a piece is encoded.
        """
        codec, what = self._codec, f"shard {shard}, step {step}"
        if codec is None or len(self._own) > 1:
            return [*self.encode(flat, shard, step)]

        def code(start: int, chunk: Array, room: Array) -> Array:
            piece = room[: codec.nbytes(chunk.size)]
            self._code_chunk(flat, chunk, piece, Origin(self._seed, shard, step, start), what)
            return piece

        [chunks] = self._pieces(flat, self._own)
        return [LazyPieces(chunks, max((codec.nbytes(chunk.size) for _, chunk in chunks), default=0), code)]

    @np.errstate(over="ignore", invalid="ignore")  # `_check` reports it.
    def _encode_some(self, flat: Array, shard: int, step: int, what: str) -> list[list[Piece]]:
        """Encode the sum of residual and gradient, and keep what is not sent as the new residual.

        Source: Karimireddy et al., "Error Feedback Fixes SignSGD and other Gradient Compression Schemes", 2019,
        algorithm 2.
        """
        assert self._vector_codec is not None
        for_step, residual = self._residuals.pop(shard, (None, 0.0))
        if for_step == step:
            flat += residual
        elif self._in_rounds:
            # All shards are at the same step, so older residuals belong to shards of other workers.
            self._residuals = {other: kept for other, kept in self._residuals.items() if kept[0] >= step}
        self._check(flat, flat, 0, what)
        if self._wire.flushes_residual(step):
            return self._pieces(flat, self._own)
        origin, whole = Origin(self._seed, shard, step, 0), flat.copy()
        coded = self._vector_codec.encode(whole, origin)
        # A copy, because the user's method may overwrite its argument.
        self._vector_codec.decode(coded.copy(), flat, origin)
        self._residuals[shard] = step + 1, whole - flat
        return self._pieces(coded, [slice(None)])

    def _code(self, values: Array, shard: int, step: int, what: str) -> list[list[Piece]]:
        codec = self._codec
        assert codec is not None
        found = []
        for place, chunks in zip(self._covering, self._pieces(values, self._covering), strict=True):
            coded = np.empty(sum(codec.nbytes(chunk.size) for _, chunk in chunks), np.uint8)
            pieces, begin = [], 0
            for start, chunk in chunks:
                piece = coded[begin : begin + codec.nbytes(chunk.size)]
                begin += piece.size
                self._code_chunk(values, chunk, piece, Origin(self._seed, shard, step, place.start + start), what)
                pieces.append((start, piece))
            found.append(pieces)
        return found

    def _code_chunk(self, values: Array, chunk: Array, piece: Array, origin: Origin, what: str) -> None:
        codec = self._codec
        assert codec is not None
        if codec.encode(chunk, piece, origin):
            return
        check_flat(values, self._layout, f"{what}: ")
        decoded = np.empty_like(chunk)
        codec.decode(piece.data, decoded)
        self._check(chunk, decoded, origin.offset, what)

    def _decode(self, found: list[list[Piece]], out: Array) -> None:
        assert self._codec is not None
        for pieces, chunks in zip(found, self._pieces(out, self._covering), strict=True):
            for (_, piece), (_, chunk) in zip(pieces, chunks, strict=True):
                self._codec.decode(piece.data, chunk)

    def _pieces(self, vector: Array, places: list[slice]) -> list[list[Piece]]:
        """Cut these ranges of a vector in chunks. Offsets count from the start of each range."""
        owns = [vector[place] for place in places]
        return [
            [(start, own[start : start + size]) for start in range(0, own.size, size)]
            for own, size in zip(owns, self._chunks, strict=True)
        ]

    def _check(self, values: Array, decoded: Array, start: int, what: str) -> None:
        """Check that the decoded values are finite; `start` is the index of the first one."""
        if is_finite(decoded):
            return
        index = int(np.argmax(~np.isfinite(decoded)))
        name, element = self._layout.locate(start + index)
        kind = ModelError if np.isfinite(values[index]) else NotFinite
        raise kind(
            f"{what}: the gradient's sum over the batch is {values[index]:g} at element {element} of {name!r}, which"
            f" exceeds the range of wire.push = {self._wire.push!r}; use 'full' or a smaller batch"
        )
