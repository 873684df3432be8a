"""Assembles θ from the chunks of a pull: in memory, or in a file if it has embedding tables."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from pathlib import Path
from typing import NamedTuple

import numpy as np

from paramserver.snapshots.transfer import FileReceiver
from paramserver.system.file_writer import FileWriter, NamedFile, ScratchFile
from paramserver.system.new_files import remove_unfinished
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ProtocolError, TensorError
from paramserver.wire.tensors.embeddings import (
    Table,
    TableRows,
    initial_rows_metadata,
    load_tensors,
    read_keys,
    read_rows,
    table_specs,
    tables_from_proto,
)
from paramserver.wire.tensors.layout import Array, Layout, read_values, reordered
from paramserver.wire.tensors.tensor_file import TensorSpec, as_bytes, make_header

#: File offsets are signed 64-bit numbers.
_MAX_FILE_BYTES = 2**62


class Pulled(NamedTuple):
    """The parameters by name, their version, and the id of their job."""

    theta: dict[str, Array]
    version: int
    job_id: str
    is_program: bool
    #: The texts of `StatusResponse.warnings`.
    warnings: list[str]
    #: Whether the parameters are in the file that the caller has named.
    is_stored: bool = False


def assemble(
    chunks: Iterable[pb.PullResponse], path: Path | None = None, metadata: Mapping[str, str] | None = None
) -> Pulled:
    """Return the parameters of a pull. Large tables are views of a file.

    Args:
        path: where a θ with tables goes: to this file if it is a `.safetensors` file, and otherwise to a `ScratchFile`
            beside it.
        metadata: more entries for the header of a program's file.

    Raises:
        ProtocolError: if the chunks are incomplete or malformed.
        StateError: if the file cannot be written. An earlier file stays as it is after any error.
    """
    stream = iter(chunks)
    first = next(stream, None)
    if first is None:
        raise ProtocolError("the server sent no parameters")
    if first.dtype not in ("float32", "float64"):
        raise ProtocolError(f"parameters have dtype {first.dtype!r}, allowed are float32 and float64")
    layout = Layout.from_proto(first.layout.tensors, first.dtype)
    tables = tables_from_proto(first.layout.tables, (tensor.name for tensor in layout.tensors))
    warnings = [warning.text for warning in first.warnings]
    vector = _read_vector(chain([first], stream), layout)
    if not tables:
        flat = np.empty(layout.size, layout.dtype)
        for offset, values in vector:
            flat[offset : offset + values.size] = values
        _check_end(stream)
        theta = reordered(layout.views(flat), first.tensor_order)
        return Pulled(theta, first.version, first.job_id, first.is_program, warnings)

    if len(first.tables) != len(tables):
        raise ProtocolError(f"the server names the sizes of {len(first.tables)} of its {len(tables)} tables")
    specs = {tensor.name: TensorSpec(layout.dtype, tensor.shape) for tensor in layout.tensors}
    for (name, table), size in zip(tables.items(), first.tables, strict=True):
        specs |= table_specs(name, size.total, table.dim, layout.dtype, size.has_versions)
    entries = {**initial_rows_metadata(tables, first.seed), **(metadata or {})}
    header = make_header(specs, entries if first.is_program else None)
    if header.file_bytes > _MAX_FILE_BYTES:
        raise ProtocolError(f"the server announces {header.file_bytes:,} bytes of parameters")
    is_stored = path is not None and path.suffix == ".safetensors"

    def create(_name: str) -> FileWriter:
        if path is None or not is_stored:
            return ScratchFile(None if path is None else path.parent)
        remove_unfinished(path)
        return NamedFile(path)

    label = str(path or "the parameters")
    with FileReceiver(create, "fetching the parameters", header.file_bytes) as receiver:
        receiver.add(label, header.data)
        # The dense tensors follow each other in the file as they do in the vector.
        for offset, values in vector:
            receiver.add(label, as_bytes(values), header.offsets[layout.tensors[0].name] + offset * values.itemsize)
        for name, start, values in _read_tables(stream, tables, first):
            receiver.add(label, as_bytes(values), header.offsets[name] + start * values[:1].nbytes)
        _check_end(stream)
        (file,) = receiver.finish()
    theta = reordered(load_tensors(file.content()), first.tensor_order)
    return Pulled(theta, first.version, first.job_id, first.is_program, warnings, is_stored)


def _read_vector(chunks: Iterator[pb.PullResponse], layout: Layout) -> Iterator[tuple[int, Array]]:
    """Yield the offset and the values of each chunk of the flat vector."""
    filled = 0
    while filled < layout.size:
        chunk = next(chunks, None)
        if chunk is None or chunk.HasField("rows"):
            raise ProtocolError(f"the parameters end after {filled} of {layout.size} values")
        if chunk.offset != filled:
            raise ProtocolError(f"a chunk of the parameters starts at {chunk.offset}, expected {filled}")
        values = read_values(memoryview(chunk.payload), layout.dtype, filled, layout.size)
        yield filled, values
        filled += values.size


def _read_tables(
    chunks: Iterator[pb.PullResponse], tables: Mapping[str, Table], first: pb.PullResponse
) -> Iterator[tuple[str, int, Array]]:
    """Yield the name, the number of the first row and the values of each piece of the tables' tensors."""
    dtype = np.dtype(first.dtype).newbyteorder("<")
    for number, ((name, table), size) in enumerate(zip(tables.items(), first.tables, strict=True)):
        filled = 0
        last_key: int | None = None
        # Even an empty table has one chunk.
        for chunk in chunks:
            described = chunk.rows
            if not chunk.HasField("rows") or (described.table, described.has_versions) != (number, size.has_versions):
                break
            rows = _read_chunk(chunk, table, dtype)
            if filled + described.count > size.total:
                raise ProtocolError(f"table {name!r} has more than its {size.total} rows")
            if described.count:
                if last_key is not None and rows.keys[0] <= last_key:
                    raise ProtocolError(f"key {rows.keys[0]} follows {last_key}; keys must be strictly ascending")
                last_key = int(rows.keys[-1])
            yield from ((tensor, filled, values) for tensor, values in rows.tensors(name).items())
            filled += described.count
            if filled == size.total:
                break
        if filled != size.total:
            raise ProtocolError(f"table {name!r} ends after {filled} of {size.total} rows")


def _read_chunk(chunk: pb.PullResponse, table: Table, dtype: np.dtype[np.generic]) -> TableRows:
    payload = memoryview(chunk.payload)
    try:
        rows = read_rows(chunk.rows, payload, table.dim, dtype)
    except TensorError as error:
        raise ProtocolError(str(error)) from None
    return rows._replace(keys=read_keys(payload, chunk.rows.count)) if chunk.rows.count else rows


def _check_end(chunks: Iterator[pb.PullResponse]) -> None:
    if next(chunks, None) is not None:
        raise ProtocolError("the server sent extra data after the parameters")
