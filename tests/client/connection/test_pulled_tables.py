"""A pull fails unless its tables are complete."""

from __future__ import annotations

import numpy as np
import pytest

from paramserver.client.connection.pulled import PulledTables
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ProtocolError
from paramserver.wire.tensors.embeddings import Table

DTYPE = np.dtype(np.float32)


def chunk(keys: list[int], total: int, table: int = 0, count: int | None = None) -> tuple[pb.TableChunk, memoryview]:
    rows = np.array([[key, key + 0.5] for key in keys], "<f4")
    payload = np.array(keys, "<i8").tobytes() + rows.tobytes()
    size = len(keys) if count is None else count
    return pb.TableChunk(table=table, count=size, total=total), memoryview(payload)


def pulled() -> PulledTables:
    return PulledTables({"a": Table(2), "b": Table(2)}, DTYPE)


def test_chunks_become_keys_and_rows() -> None:
    tables = pulled()
    for message in (chunk([-2, 0], 3), chunk([5], 3), chunk([], 0, table=1)):
        tables.add(*message)
    found = tables.tensors()
    assert {name: values.tolist() for name, values in found.items()} == {
        "a.keys": [-2, 0, 5],
        "a.rows": [[-2, -1.5], [0, 0.5], [5, 5.5]],
        "b.keys": [],
        "b.rows": [],
    }
    assert (found["b.rows"].shape, found["b.rows"].dtype) == ((0, 2), DTYPE)


def test_missing_or_invalid_chunks_are_named() -> None:
    tables = pulled()
    tables.add(*chunk([1], 2))
    with pytest.raises(ProtocolError, match="table 'a' ends after 1 of 2 rows"):
        tables.tensors()
    with pytest.raises(ProtocolError, match="received rows of table 2"):
        tables.add(*chunk([1], 1, table=2))
    with pytest.raises(ProtocolError, match="16 bytes came for 2 rows"):
        tables.add(*chunk([1], 1, count=2))
    with pytest.raises(ProtocolError, match="must be strictly ascending"):
        tables.add(*chunk([1, 1], 2))
