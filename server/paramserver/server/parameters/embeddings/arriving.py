"""Gradients of embedding table rows, which arrive ahead of the push that they belong to."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.embeddings import Keys, Table, read_keys
from paramserver.wire.errors import TensorError
from paramserver.wire.layout import Array, is_finite
from paramserver.wire.partitioning import ALONE, Place, partition_of

#: Most bytes for the rows of one gradient.
MAX_BYTES = 1 << 30

#: The rows of one gradient by table number: strictly increasing keys (n,), and values (n, dim).
Parts = dict[int, tuple[Keys, Array]]


@dataclass(slots=True)
class Arriving:
    """The rows of one gradient that have arrived."""

    term: int
    step: int
    chunks: dict[int, list[tuple[Keys, Array]]] = field(default_factory=dict)
    count: int = 0
    nbytes: int = 0
    #: What is wrong with them; reported in the answer to the push.
    fault: TensorError | None = None

    def add(self, table: int, keys: Keys, rows: Array) -> None:
        """Add the next rows of a table, or raise `TensorError` if they are too many or out of order."""
        chunks = self.chunks.setdefault(table, [])
        self.nbytes += keys.nbytes + rows.nbytes
        if self.nbytes > MAX_BYTES:
            raise TensorError(f"the rows of a gradient take more than {MAX_BYTES} bytes")
        if chunks and keys[0] <= chunks[-1][0][-1]:
            raise TensorError(f"key {keys[0]} follows {chunks[-1][0][-1]}; keys must increase strictly")
        chunks.append((keys, rows))
        self.count += keys.size

    def parts(self, count: int) -> Parts:
        """Return the complete rows; `count` is their number according to the push.

        Raises:
            TensorError: if they are invalid, or if some are missing.
        """
        if self.fault is not None:
            raise self.fault
        if self.count != count:
            raise TensorError(f"{self.count} rows of tables came, the push names {count}")
        return {number: _joined(chunks) for number, chunks in sorted(self.chunks.items())}


class ArrivingRows:
    """The rows that one worker has sent, by shard."""

    def __init__(self) -> None:
        self._arriving: dict[int, Arriving] = {}

    def take(
        self,
        push: pb.PushRows,
        payload: memoryview,
        tables: Sequence[Table],
        dtype: np.dtype[np.generic],
        place: Place = ALONE,
    ) -> None:
        """Add the rows of one message for a shard that is assigned to the worker; `place` is this server's."""
        arriving = self._arriving.get(push.shard)
        if arriving is None or (arriving.term, arriving.step) != (push.term, push.step):
            arriving = self._arriving[push.shard] = Arriving(push.term, push.step)
        if arriving.fault is not None:
            return
        try:
            held = sum(keys.size for keys, _ in arriving.chunks.get(push.table, ()))
            if rows := read_rows(push, payload, tables, held, dtype, place):
                arriving.add(push.table, *rows)
        except TensorError as error:
            arriving.fault = error
            arriving.chunks.clear()

    def claim(self, push: pb.Push) -> Arriving:
        """Remove and return the rows that belong to a push that begins."""
        arriving = self._arriving.pop(push.shard, None)
        if arriving is None or (arriving.term, arriving.step) != (push.term, push.step):
            return Arriving(push.term, push.step)
        return arriving

    def clear(self) -> None:
        """Discard all rows, since the worker has given up their steps."""
        self._arriving.clear()


def read_rows(
    message: pb.PushRows | pb.Initial,
    payload: memoryview,
    tables: Sequence[Table],
    held: int,
    dtype: np.dtype[np.generic],
    place: Place,
) -> tuple[Keys, Array] | None:
    """Return the keys (n,) and the rows (n, dim) in a message; None if it is a duplicate.

    Args:
        message: names the table, and the place of the rows among those that belong together.
        payload: the keys, and then the rows.
        tables: those of the job.
        held: number of rows of this table that came before.
        dtype: that of the rows.
        place: the place of this server, which must hold the rows.

    Raises:
        TensorError: if they are not the rows that come next, or invalid.
    """
    if message.table >= len(tables):
        raise TensorError(f"table {message.table} does not exist; the job has {len(tables)}")
    table = tables[message.table]
    if message.offset < held:
        return None
    if message.offset > held:
        raise TensorError(f"rows of table {message.table} came with offset {message.offset}, {held} is expected")
    expected = message.count * (8 + table.dim * dtype.itemsize)
    if payload.nbytes != expected:
        raise TensorError(
            f"{payload.nbytes} bytes came for {message.count} rows of table {message.table}, not {expected}"
        )
    keys = read_keys(payload, message.count)
    check_keys(keys, place)
    values = np.frombuffer(payload, dtype, offset=8 * message.count).reshape(message.count, table.dim)
    if not is_finite(values):
        row, column = np.argwhere(~np.isfinite(values))[0]
        raise TensorError(
            f"table {message.table} holds {values[row, column]} in column {column} of the row of key {keys[row]}",
            "not_finite",
        )
    return keys, values


def check_keys(keys: Keys, place: Place) -> None:
    """Check that the rows of these keys are on this server.

    Raises:
        TensorError: if one is not.
    """
    if place.partitions == 1:
        return
    owners = partition_of(keys, place.partitions)
    strange = np.flatnonzero(owners != place.partition)
    if strange.size:
        key, owner = keys[strange[0]], owners[strange[0]]
        raise TensorError(f"the row of key {key} is on partition {owner} of {place.partitions}; this is {place}")


def _joined(chunks: list[tuple[Keys, Array]]) -> tuple[Keys, Array]:
    if len(chunks) == 1:
        return chunks[0]
    return np.concatenate([keys for keys, _ in chunks]), np.concatenate([values for _, values in chunks])
