"""Sends each server its part of a job's initial parameters, with the optimizer's state of an earlier run."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from paramserver.system.mapped_files import row_blocks
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.embeddings import Table, TableRows, tables_to_proto, tensor_names, versions_name
from paramserver.wire.tensors.layout import Array, Layout
from paramserver.wire.tensors.partitions import partition_layouts, partition_of, rows_by_partition
from paramserver.worker.exchange.chunks import Chunk
from paramserver.worker.exchange.servers import Servers


class EarlierState(NamedTuple):
    """What a job takes over from the run that it starts from, besides θ."""

    #: Tells the user whether the optimizer's state is carried; empty if there is nothing to say.
    note: str = ""
    #: Each array of the optimizer's state, as tensors like those of θ; empty if the optimizer starts afresh.
    dense: Mapping[str, Mapping[str, Array]] = {}
    #: Number of updates that have led to this state.
    updates: int = 0
    #: For each table, a function that appends the state to some of its rows, and sets their versions as in `Initial`.
    tables: Mapping[str, Callable[[TableRows], TableRows]] = {}
    #: For each table whose `memory` columns forget part of the earlier data, a function that changes rows in place.
    forget: Mapping[str, Callable[[Array], None]] = {}


NO_EARLIER_STATE = EarlierState()


async def send_initial(
    servers: Servers,
    assignment: pb.Assignment,
    job: Job,
    tables: Mapping[str, Table],
    arrays: dict[str, Array],
    divides_validation: bool = False,
    needs_all_rows: bool = False,
    earlier: EarlierState = NO_EARLIER_STATE,
    init_sha256: str = "",
    max_learning_rate: float = 0.0,
) -> None:
    """Send the initial θ. `arrays` has its tensors, and the keys and rows of tables that do not start empty."""
    rows = {
        number: TableRows(arrays.pop(keys), arrays.pop(values), arrays.pop(versions_name(name), None))
        for number, (name, (keys, values)) in enumerate(zip(tables, map(tensor_names, tables), strict=True))
        if keys in arrays
    }
    counts = np.zeros(len(servers), np.int64)
    for table in rows.values():
        counts += rows_by_partition(table.keys, len(servers))
    layout = Layout.of(arrays, job.train.dtype)
    header = partial(
        pb.Initial,
        shard=assignment.shard,
        term=assignment.term,
        divides_validation=divides_validation,
        needs_all_rows=needs_all_rows,
        init_sha256=init_sha256,
        max_learning_rate=max_learning_rate,
    )
    first, *others = zip(servers, partition_layouts(layout, job), counts.tolist(), strict=True)
    first_header = partial(
        header,
        tensors=layout.to_proto(),
        tables=tables_to_proto(tables),
        optimizer_state=[*earlier.dense],
        earlier_updates=earlier.updates,
    )
    for server, part, count in (*others, first):
        vectors = [arrays, *earlier.dense.values()] if part.size else [arrays]
        for number, vector in enumerate(vectors):
            for start, chunk in chunks_of(vector, part, server.welcome.chunk_bytes):
                offset = number * part.size + start
                message = header(offset=offset) if offset else first_header(rows=count)
                await server.stream.send(pb.TrainRequest(initial=message), chunk)
    for number, name in enumerate(tables):
        if number in rows:
            adapt = partial(_adapted, tables[name].dim, layout.dtype, earlier.forget.get(name))
            await _send_rows(servers, header(table=number), rows[number], adapt, earlier.tables.get(name))


def chunks_of(arrays: Mapping[str, Array], part: Layout, chunk_bytes: int) -> Iterator[Chunk]:
    """Yield the chunks of a part of the flat vector, at least one, without building the whole vector."""
    size = chunk_bytes // part.dtype.itemsize
    tensors = part.whole.tensors
    flat = [np.ravel(arrays[tensor.name]) for tensor in tensors]
    for start in range(0, max(1, part.size), size):
        first = part.start + start
        stop = part.start + min(start + size, part.size)
        pieces = [
            values[max(0, first - tensor.offset) : stop - tensor.offset]
            for tensor, values in zip(tensors, flat, strict=True)
            if tensor.offset <= stop
        ]
        yield start, np.concatenate(pieces or [np.empty(0)], dtype=part.dtype)


async def _send_rows(
    servers: Servers,
    header: pb.Initial,
    table: TableRows,
    adapt: Callable[[TableRows], TableRows],
    add_state: Callable[[TableRows], TableRows] | None,
) -> None:
    streams = [server.stream for server in servers]
    rows_sent = [0] * len(servers)
    if add_state is None:
        newest = 0 if table.versions is None else int(table.versions.max(initial=0))
        add_state = partial(_counted_from, newest)
    empty = add_state(adapt(table.select(slice(0))))
    header.has_versions = empty.versions is not None
    columns = [values for values in table if values is not None]
    # Copy one message's worth of rows at a time, because they may not fit in memory.
    for block in row_blocks(*columns, rows=max(1, servers.first.welcome.chunk_bytes // empty.row_bytes)):
        rows = add_state(adapt(table.select(block)))
        owners = partition_of(rows.keys, len(servers))
        for owner in np.unique(owners).tolist():
            row_indices = np.flatnonzero(owners == owner)
            header.count = row_indices.size
            header.offset = rows_sent[owner]
            payload = np.frombuffer(rows.select(row_indices).payload(), np.uint8)
            await streams[owner].send(pb.TrainRequest(initial=header), payload)
            rows_sent[owner] += row_indices.size


def _adapted(dim: int, dtype: np.dtype[Any], forget: Callable[[Array], None] | None, earlier: TableRows) -> TableRows:
    """Return rows of an earlier job as this job holds them. The `memory` columns are dropped, or added as zeros."""
    rows = np.zeros((earlier.keys.size, dim), dtype)
    shared = min(dim, earlier.rows.shape[1])
    rows[:, :shared] = earlier.rows[:, :shared]
    if forget is not None:
        forget(rows)
    return earlier._replace(rows=rows)


def _counted_from(newest_version: int, rows: TableRows) -> TableRows:
    """Return rows in which the newest version has become 0, where this job begins."""
    return rows if rows.versions is None else rows._replace(versions=rows.versions - newest_version)
