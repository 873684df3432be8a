"""Writes embedding tables to files block by block, sorted by key, and returns them as views of those files."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np

from paramserver.snapshots.parameters import Contents, Frozen, TableVersion
from paramserver.system.file_writer import FileWriter, NamedFile, ScratchFile
from paramserver.wire.tensors.embeddings import load_tensors, table_specs
from paramserver.wire.tensors.layout import Array, Layout
from paramserver.wire.tensors.tensor_file import TensorSpec, as_bytes, make_header, view_tensors


class TensorWriter:
    """Fills a safetensors file. The rows of each tensor arrive in order, but the tensors may alternate."""

    def __init__(
        self, file: FileWriter, specs: Mapping[str, Array | TensorSpec], metadata: Mapping[str, str] | None = None
    ) -> None:
        self._file = file
        header = make_header(specs, metadata)
        file.write(header.data)
        #: Where the next rows of each tensor go.
        self._offsets = header.offsets

    def append(self, tensors: Mapping[str, Array]) -> None:
        """Write the next rows of some tensors."""
        for name, values in tensors.items():
            self._file.write(as_bytes(values), self._offsets[name])
            self._offsets[name] += values.nbytes


class TableWriter:
    """Fills a file with `rows` rows that have the same columns as `like`."""

    def __init__(self, file: FileWriter, like: TableVersion, rows: int) -> None:
        self._file = file
        self._table = like.table
        specs = {name: TensorSpec(spec.dtype, (rows, *spec.shape[1:])) for name, spec in like.specs.items()}
        self._writer = TensorWriter(file, specs)

    def append(self, block: Contents) -> None:
        """Write the next rows."""
        self._writer.append(block.columns)

    def finish(self, removed: int) -> Contents:
        """Return the table as views of the file."""
        self._file.finish()
        return Contents.from_columns(self._table, view_tensors(self._file.content())[0], removed)


def vector_on_disk(vector: Array, folder: Path | None) -> Array:
    """Return a copy of a vector in a `ScratchFile`, and raise `OSError` if it cannot be written."""
    with ScratchFile(folder) as file:
        file.write(as_bytes(vector))
        file.finish()
        return np.frombuffer(file.content(), vector.dtype)


def merged_blocks(parts: Sequence[TableVersion], with_state: bool = True) -> Iterator[Contents]:
    """Yield the rows of all parts of a table in blocks, sorted by key. No key may be in two parts."""
    streams = [part.sorted_blocks(with_state) for part in parts]
    #: The rows that were read from each stream and not yielded yet. A stream that has ended has no entry.
    pending = {number: block for number, stream in enumerate(streams) if (block := next(stream, None)) is not None}
    while pending:
        # Stop at the lowest last key, because the next keys of that stream may sort before anything beyond it.
        limit = min(block.keys[-1] for block in pending.values())
        heads = []
        for number, block in list(pending.items()):
            count = int(np.searchsorted(block.keys, limit, "right"))
            heads.append(block.select(slice(count)).columns)
            rest = block.select(slice(count, None)) if count < block.keys.size else next(streams[number], None)
            if rest is None:
                del pending[number]
            else:
                pending[number] = rest
        joined = Contents.from_columns(
            parts[0].table, {name: np.concatenate([head[name] for head in heads]) for name in heads[0]}
        )
        yield joined if len(heads) == 1 else joined.select(np.argsort(joined.keys, kind="stable"))


def whole_theta(
    layout: Layout, parts: Sequence[Frozen], path: Path | None = None, metadata: Mapping[str, str] | None = None
) -> dict[str, Array]:
    """Return θ by tensor name from the parts of all servers, as `Client.pull` does.

    If θ has tables, it is written with `metadata` to the safetensors file `path`, or else to a `ScratchFile`.

    Raises:
        OSError: if the file cannot be written.
    """
    # Avoid a copy of the only part, unless it is a read-only view of a file.
    is_usable = len(parts) == 1 and parts[0].theta.flags.writeable
    dense = layout.views(parts[0].theta if is_usable else np.concatenate([part.theta for part in parts]))
    if not parts[0].tables:
        return dense
    specs: dict[str, Array | TensorSpec] = dict(dense)
    for name, first in parts[0].tables.items():
        rows = sum(part.tables[name].count for part in parts)
        specs |= table_specs(name, rows, first.table.dim, layout.dtype, "touched" in first.specs)
    with ScratchFile() if path is None else NamedFile(path) as file:
        writer = TensorWriter(file, specs, metadata)
        writer.append(dense)
        for name in parts[0].tables:
            for block in merged_blocks([part.tables[name] for part in parts], with_state=False):
                writer.append(block.as_rows().tensors(name))
        file.finish()
        return load_tensors(file.content())
