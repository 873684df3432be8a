"""Assembles the embedding tables of a pull from their chunks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ProtocolError, TensorError
from paramserver.wire.tensors.embeddings import Table, TableRows, concatenate_table_rows, read_keys, read_rows
from paramserver.wire.tensors.layout import Array


class PulledTables:
    """The tables of one pull."""

    def __init__(self, tables: Mapping[str, Table], dtype: np.dtype[Any]) -> None:
        self._tables = list(tables.items())
        self._dtype = dtype
        self._chunks: list[list[TableRows]] = [[] for _ in self._tables]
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
        try:
            rows = read_rows(chunk, payload, dim, self._dtype)
        except TensorError as error:
            raise ProtocolError(str(error)) from None
        self._chunks[chunk.table].append(rows._replace(keys=read_keys(payload, chunk.count)) if chunk.count else rows)

    def tensors(self) -> dict[str, Array]:
        """Return the tensors of all tables.

        Raises:
            ProtocolError: if rows are missing.
        """
        by_name: dict[str, Array] = {}
        for (name, table), chunks, total in zip(self._tables, self._chunks, self._totals, strict=True):
            rows = concatenate_table_rows(
                chunks or [TableRows(np.empty(0, np.int64), np.empty((0, table.dim), self._dtype))]
            )
            if rows.keys.size != total:
                raise ProtocolError(f"table {name!r} ends after {rows.keys.size} of {total} rows")
            by_name |= rows.tensors(name)
        return by_name
