"""Streams one version of θ to a reader: first the flat vector, then the embedding tables, sorted by key."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from paramserver.server.parameters.embeddings.rows import Contents
from paramserver.server.parameters.update import BLOCK_BYTES
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.embeddings import Keys
from paramserver.wire.errors import ProtocolError
from paramserver.wire.layout import Array


class Piece(NamedTuple):
    """Some rows (n, dim) of a table, their keys (n,) and the table's total row count. Keys increase across pieces."""

    total: int
    keys: Keys
    rows: Array

    def to_proto(self, table: int) -> tuple[pb.TableChunk, bytes]:
        """Return the wire form."""
        chunk = pb.TableChunk(table=table, count=self.keys.size, total=self.total)
        return chunk, self.keys.tobytes() + self.rows.tobytes()


class Captured(NamedTuple):
    """All of θ at one version."""

    version: int
    theta: AsyncIterator[memoryview]
    #: In layout order. Each table has at least one piece.
    tables: list[AsyncIterator[Piece]]


async def in_chunks(theta: Array) -> AsyncIterator[memoryview]:
    """Yield the bytes of a vector in pieces that fit a message."""
    data = theta.view(np.uint8).data
    for start in range(0, len(data), BLOCK_BYTES):
        yield data[start : start + BLOCK_BYTES]


async def stream(contents: Contents) -> AsyncIterator[Piece]:
    """Yield a table in pieces that fit a message."""
    # In a thread, so that workers continue while millions of keys are sorted.
    keys, rows = await asyncio.to_thread(contents.in_order)
    for piece in _cut(keys.size, keys, rows):
        yield piece


async def received(replies: AsyncIterator[pb.ReadResponse], like: Contents) -> AsyncIterator[Piece]:
    """Yield the pieces of a table that another server sends."""
    async for reply in replies:
        count = reply.rows.count
        keys = np.frombuffer(reply.payload, np.int64, count)
        rows = np.frombuffer(reply.payload, like.rows.dtype, offset=8 * count).reshape(count, like.table.dim)
        yield Piece(reply.rows.total, keys, rows)


async def merged(parts: Sequence[AsyncIterator[Piece]]) -> AsyncIterator[Piece]:
    """Merge the parts of a table from several servers, holding only a few pieces of each part at a time.

    Raises:
        ProtocolError: if a part ends too early.
    """
    held = [await _next(part) for part in parts]
    total = sum(piece.total for piece in held)
    left = [piece.total - piece.keys.size for piece in held]
    given = 0
    while given < total:
        for number, part in enumerate(parts):
            if not held[number].keys.size and left[number]:
                held[number] = await _next(part)
                left[number] -= held[number].keys.size
        # Stop at the lowest last key of the unfinished parts: their next keys may sort before anything beyond it.
        limits = [piece.keys[-1] for piece, more in zip(held, left, strict=True) if more]
        counts = [p.keys.size if not limits else int(np.searchsorted(p.keys, min(limits), "right")) for p in held]
        keys = np.concatenate([p.keys[:n] for p, n in zip(held, counts, strict=True)])
        rows = np.concatenate([p.rows[:n] for p, n in zip(held, counts, strict=True)])
        order = np.argsort(keys)
        for piece in _cut(total, keys[order], rows[order]):
            yield piece
        given += keys.size
        held = [Piece(p.total, p.keys[n:], p.rows[n:]) for p, n in zip(held, counts, strict=True)]
    if not total:
        yield held[0]


async def _next(part: AsyncIterator[Piece]) -> Piece:
    piece = await anext(part, None)
    if piece is None:
        raise ProtocolError("a table of another server ended before all its rows arrived")
    return piece


def _cut(total: int, keys: Keys, rows: Array) -> Iterator[Piece]:
    step = max(1, BLOCK_BYTES // (8 + rows.itemsize * rows.shape[1]))
    for start in range(0, max(1, keys.size), step):
        yield Piece(total, keys[start : start + step], rows[start : start + step])
