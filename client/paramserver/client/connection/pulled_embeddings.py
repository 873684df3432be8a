"""Assembles the embedding tables of a pull from their chunks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.embeddings import Keys, Table, read_keys, tensor_names
from paramserver.wire.errors import ProtocolError
from paramserver.wire.layout import Array


class PulledTables:
    """The tables of one pull."""

    def __init__(self, tables: Mapping[str, Table], dtype: np.dtype[Any]) -> None:
        self._tables = list(tables.items())
        self._dtype = dtype
        self._chunks: list[list[tuple[Keys, Array]]] = [[] for _ in self._tables]
        #: Number of rows of each table; None before its first chunk.
        self._totals: list[int | None] = [None] * len(self._tables)

    def take(self, chunk: pb.TableChunk, payload: memoryview) -> None:
        """Add a chunk.

        Raises:
            ProtocolError: if it does not match the layout.
        """
        if chunk.table >= len(self._tables):
            raise ProtocolError(f"received rows of table {chunk.table}, but the job has {len(self._tables)} tables")
        dim = self._tables[chunk.table][1].dim
        self._totals[chunk.table] = chunk.total
        if payload.nbytes != chunk.count * (8 + dim * self._dtype.itemsize):
            raise ProtocolError(f"received {payload.nbytes} bytes for {chunk.count} rows of {dim} {self._dtype.name}")
        if chunk.count:
            keys = read_keys(payload, chunk.count)
            rows = np.frombuffer(payload, self._dtype, offset=8 * chunk.count).reshape(-1, dim)
            self._chunks[chunk.table].append((keys, rows))

    def tensors(self) -> dict[str, Array]:
        """Return two tensors for each table: keys and rows.

        Raises:
            ProtocolError: if rows are missing.
        """
        found: dict[str, Array] = {}
        for (name, table), chunks, total in zip(self._tables, self._chunks, self._totals, strict=True):
            empty = (np.empty(0, np.int64), np.empty((0, table.dim), self._dtype))
            keys, rows = (np.concatenate(parts) for parts in zip(empty, *chunks, strict=True))
            if keys.size != total:
                raise ProtocolError(f"table {name!r} ends after {keys.size} of {total} rows")
            found |= dict(zip(tensor_names(name), (keys, rows), strict=True))
        return found
