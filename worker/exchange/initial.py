"""Sends each server its part of a job's initial parameters."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial

import numpy as np

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.embeddings import Table, TableRows, tables_to_proto, tensor_names, versions_name
from paramserver.wire.tensors.layout import Array, Layout
from paramserver.wire.tensors.partitions import partition_layouts, partition_of
from paramserver.worker.exchange.chunks import Chunk, block_slices
from paramserver.worker.exchange.servers import Servers


async def send_initial(
    servers: Servers,
    assignment: pb.Assignment,
    job: Job,
    tables: Mapping[str, Table],
    arrays: dict[str, Array],
    divides_validation: bool = False,
) -> None:
    """Send the initial θ. `arrays` has its tensors, and the keys and rows of tables that do not start empty."""
    rows = [
        TableRows(arrays.pop(keys), arrays.pop(values), arrays.pop(versions_name(name), None))
        for name, (keys, values) in zip(tables, map(tensor_names, tables), strict=True)
        if keys in arrays
    ]
    layout = Layout.of(arrays, job.train.dtype)
    header = partial(pb.Initial, shard=assignment.shard, term=assignment.term, divides_validation=divides_validation)
    first, *others = zip(servers, partition_layouts(layout, job), _count_rows(rows, len(servers)), strict=True)
    for server, part, count in (*others, first):
        for start, chunk in chunks_of(arrays, part, server.welcome.chunk_bytes):
            message = header(offset=start)
            if start == 0:
                message.MergeFrom(pb.Initial(tensors=layout.to_proto(), tables=tables_to_proto(tables), rows=count))
            await server.stream.send(pb.TrainRequest(initial=message), chunk)
    for number, table in enumerate(rows):
        await _send_rows(servers, header(table=number), table)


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


async def _send_rows(servers: Servers, header: pb.Initial, table: TableRows) -> None:
    streams = [server.stream for server in servers]
    rows_sent = [0] * len(servers)
    header.has_versions = table.versions is not None
    # Copy one message's worth of rows at a time, because there may be millions.
    for block in block_slices(table.keys.size, servers.first.welcome.chunk_bytes // table.row_bytes):
        owners = partition_of(table.keys[block], len(servers))
        for owner in np.unique(owners).tolist():
            row_indices = block.start + np.flatnonzero(owners == owner)
            header.count = row_indices.size
            header.offset = rows_sent[owner]
            payload = np.frombuffer(table.select(row_indices).payload(), np.uint8)
            await streams[owner].send(pb.TrainRequest(initial=header), payload)
            rows_sent[owner] += row_indices.size


def _count_rows(rows: Sequence[TableRows], servers: int) -> list[int]:
    """Return how many of these rows each server holds."""
    counts = np.zeros(servers, np.int64)
    for keys, _, _ in rows:
        for block in block_slices(keys.size, 1 << 20):
            counts += np.bincount(partition_of(keys[block], servers), minlength=servers)
    return counts.tolist()
