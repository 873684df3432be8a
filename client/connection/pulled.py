"""Assembles θ and its embedding tables from the chunks of a pull."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ProtocolError, TensorError
from paramserver.wire.tensors.embeddings import (
    Table,
    TableRows,
    concatenate_table_rows,
    read_keys,
    read_rows,
    tables_from_proto,
)
from paramserver.wire.tensors.layout import Array, Layout, read_values


def assemble(chunks: Iterable[pb.PullResponse]) -> tuple[dict[str, Array], int, str]:
    """Return the parameters by name, their version, and the id of their job.

    Raises:
        ProtocolError: if the chunks are incomplete or malformed.
    """
    job_id = ""
    layout = None
    version = 0
    flat = np.empty(0)
    filled = 0
    for chunk in chunks:
        if layout is None:
            if chunk.dtype not in ("float32", "float64"):
                raise ProtocolError(f"parameters have dtype {chunk.dtype!r}, allowed are float32 and float64")
            layout = Layout.from_proto(chunk.layout.tensors, chunk.dtype)
            version = chunk.version
            job_id = chunk.job_id
            flat = np.empty(layout.size, layout.dtype)
            described = tables_from_proto(chunk.layout.tables, (tensor.name for tensor in layout.tensors))
            tables = PulledTables(described, layout.dtype)
            if described and not layout.size:
                continue
        if chunk.HasField("rows"):
            tables.add(chunk.rows, memoryview(chunk.payload))
            continue
        if chunk.offset != filled:
            raise ProtocolError(f"a chunk of the parameters starts at {chunk.offset}, expected {filled}")
        values = read_values(memoryview(chunk.payload), layout.dtype, filled, layout.size)
        flat[filled : filled + values.size] = values
        filled += values.size
    if layout is None or filled != layout.size:
        raise ProtocolError(f"the parameters end after {filled} of {layout.size if layout else 'unknown'} values")
    return layout.views(flat) | tables.tensors(), version, job_id


class PulledTables:
    """The tables of one pull."""

    def __init__(self, tables: Mapping[str, Table], dtype: np.dtype[Any]) -> None:
        self._tables = list(tables.items())
        self._dtype = dtype
        self._chunks: list[list[TableRows]] = [[] for _ in self._tables]
        #: Number of rows of each table; None before its first chunk.
        self._totals: list[int | None] = [None] * len(self._tables)

    def add(self, chunk: pb.TableChunk, payload: memoryview) -> None:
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
