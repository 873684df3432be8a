"""Streams one version of θ to a reader: first the flat vector, then the embedding tables, sorted by key."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from paramserver.server.partition.update import BLOCK_BYTES
from paramserver.snapshots.parameters import Contents
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ProtocolError
from paramserver.wire.tensors.embeddings import Keys, TableRows, concatenate_table_rows, read_rows
from paramserver.wire.tensors.layout import Array


class Piece(NamedTuple):
    """Some rows (n, dim) of a table, their keys (n,) and the table's total row count. Keys increase across pieces."""

    total: int
    keys: Keys
    rows: Array
    versions: Array | None = None

    @property
    def part(self) -> TableRows:
        """The rows without the total."""
        return TableRows(self.keys, self.rows, self.versions)

    def to_proto(self, table: int) -> tuple[pb.TableChunk, bytes]:
        """Return the wire form."""
        chunk = pb.TableChunk(
            table=table, count=self.keys.size, total=self.total, has_versions=self.versions is not None
        )
        return chunk, self.part.payload()


class Captured(NamedTuple):
    """All of θ at one version."""

    version: int
    layout: pb.Layout
    theta: AsyncIterator[memoryview]
    #: In layout order. Each table has at least one piece.
    tables: list[AsyncIterator[Piece]]


async def in_chunks(theta: Array) -> AsyncIterator[memoryview]:
    """Yield the bytes of a vector in pieces that fit a message."""
    data = theta.view(np.uint8).data
    for start in range(0, len(data), BLOCK_BYTES):
        yield data[start : start + BLOCK_BYTES]


async def chain_pieces(parts: Sequence[AsyncIterator[memoryview]]) -> AsyncIterator[memoryview]:
    """Yield the pieces of the flat vector from all its parts, in order."""
    for part in parts:
        async for piece in part:
            yield piece


async def stream(contents: Contents) -> AsyncIterator[Piece]:
    """Yield a table in pieces that fit a message."""
    # In a thread, so that workers continue while millions of keys are sorted.
    rows = await asyncio.to_thread(contents.in_order)
    for piece in _cut(rows.keys.size, rows):
        yield piece


async def receive_pieces(replies: AsyncIterator[pb.ReadResponse], like: Contents) -> AsyncIterator[Piece]:
    """Yield the pieces of a table that another server sends."""
    async for reply in replies:
        yield Piece(reply.rows.total, *read_rows(reply.rows, reply.payload, like.table.dim, like.rows.dtype))


async def merge_pieces(parts: Sequence[AsyncIterator[Piece]]) -> AsyncIterator[Piece]:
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
        rows = concatenate_table_rows([p.part.select(slice(n)) for p, n in zip(held, counts, strict=True)])
        for piece in _cut(total, rows.in_order()):
            yield piece
        given += rows.keys.size
        held = [Piece(p.total, *p.part.select(slice(n, None))) for p, n in zip(held, counts, strict=True)]
    if not total:
        yield held[0]


async def _next(part: AsyncIterator[Piece]) -> Piece:
    piece = await anext(part, None)
    if piece is None:
        raise ProtocolError("a table of another server ended before all its rows arrived")
    return piece


def _cut(total: int, rows: TableRows) -> Iterator[Piece]:
    step = max(1, BLOCK_BYTES // rows.row_bytes)
    for start in range(0, max(1, rows.keys.size), step):
        yield Piece(total, *rows.select(slice(start, start + step)))
