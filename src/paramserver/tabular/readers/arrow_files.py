"""Reads Parquet and Feather files. A range of rows is read without reading the rest."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray
from pyarrow import ipc, parquet

from paramserver.models.loading.error_text import detail
from paramserver.tabular.columns.column_roles import Choice, Columns, cleaned
from paramserver.tabular.columns.reader import TableReader
from paramserver.tabular.readers.npy_folder import cached_source
from paramserver.tabular.readers.parts import Part
from paramserver.tabular.source import ArraySource, LazySource, Rows, SelectedRows, concatenate_rows, place_in
from paramserver.wire.errors import DataError

#: Number of rows from which the columns are inferred.
SAMPLE_ROWS = 1000
#: Maximum number of rows that are converted at once when all files are read.
BLOCK_ROWS = 1 << 16


class ArrowSource(LazySource):
    """The rows of one or several files.

    Args:
        path: the file, folder or pattern.
        parts: its files.
        choice: what to read.

    Raises:
        DataError: if a file is malformed, or their columns differ.
    """

    def __init__(self, path: Path, parts: Sequence[Path], choice: Choice) -> None:
        self.place = place_in(str(path))
        files = [file for file in (ArrowFile(path, part) for part in parts) if file.rows]
        if not files:
            raise DataError(f"{path}: there are no rows")
        for file in files:
            file.check_columns(files[0])
        self._files, self._origin = files, (path, parts, choice)
        #: The first row of every file, and the end of the last.
        self._starts = np.cumsum([0, *(file.rows for file in self._files)]).tolist()
        self.rows = self._starts[-1]
        columns = Columns(str(path), files[0].names, choice, files[0].index)
        self._reader = TableReader(columns, self.place)
        self._sample(SAMPLE_ROWS)

    def select(self, rows: NDArray[np.int64]) -> SelectedRows:
        """Return these rows.

        A row group can only be decoded as a whole, and scattered rows lie in all groups. So the files are converted
        once, and the workers of a machine share the result, see `cached_source`.
        """
        if len(rows) == self.rows:
            return super().select(rows)
        self._copy_description(self._converted)
        return self._converted.select(rows)

    @cached_property
    def _converted(self) -> ArraySource:
        source = cached_source(*self._origin, self._blocks, self._reader.source)
        source.place = self.place
        return source

    def _blocks(self) -> Iterator[Rows]:
        for file, origin in zip(self._files, self._starts, strict=False):
            for first, last in pairwise(file.starts.tolist()):
                for start in range(first, last, BLOCK_ROWS):
                    table = file.read(start, min(start + BLOCK_ROWS, last), self._reader.names)
                    yield self._reader.read(table, origin + start)

    def _part(self, start: int, stop: int) -> ArraySource:
        parts = []
        for file, origin in zip(self._files, self._starts, strict=False):
            first, last = max(start - origin, 0), min(stop - origin, file.rows)
            if first < last:
                parts.append(self._reader.read(file.read(first, last, self._reader.names), origin + first))
        return self._reader.source(concatenate_rows(parts))


class ArrowFile(Part):
    """A Parquet or Feather file."""

    def __init__(self, table: Path, path: Path) -> None:
        try:
            self._groups = _FeatherGroups(path) if _is_feather(path) else _ParquetGroups(path)
        except (pa.ArrowException, OSError) as error:
            raise DataError(f"{path}: not a readable Parquet or Feather file: {detail(error)}") from None
        schema = self._groups.schema
        super().__init__(table, path, cleaned(schema.names))
        #: The field name of each column in the file, before `cleaned`.
        self._fields = dict(zip(self.names, schema.names, strict=False))
        #: The first row of every row group, and the end of the last.
        self.starts = np.cumsum([0, *self._groups.sizes])
        self.rows = int(self.starts[-1])
        #: The row groups read last. They are cached because blocks are often smaller, and are read in sequence.
        self._held: tuple[int, int, Any] = 0, 0, None
        written = schema.pandas_metadata or {}
        #: The columns that were the index of a pandas table.
        self.index = [name for name in written.get("index_columns", []) if isinstance(name, str)]
        #: The columns that were pandas categoricals. Parquet has no categorical type for numbers.
        self._categories = [
            each["field_name"] for each in written.get("columns", []) if each["pandas_type"] == "categorical"
        ]

    def read(self, start: int, stop: int, names: Sequence[str]) -> Any:
        """Return some columns of these rows as an Arrow table."""
        first = int(np.searchsorted(self.starts, start, side="right")) - 1
        last = int(np.searchsorted(self.starts, stop, side="left"))
        if self._held[:2] != (first, last):
            own = self.own(names)
            table = self._groups.read(range(first, last), [self._fields[name] for name in own]).rename_columns(own)
            for number, name in enumerate(own):
                if self._fields[name] in self._categories and not pa.types.is_dictionary(table[name].type):
                    table = table.set_column(number, name, table[name].dictionary_encode())
            self._held = first, last, table
        table = self._held[2].slice(start - int(self.starts[first]), stop - start)
        if stop == self.starts[last]:
            self._held = 0, 0, None
        return self.with_folders(table)


class _ParquetGroups:
    def __init__(self, path: Path) -> None:
        self._file = parquet.ParquetFile(path)
        self.schema, about = self._file.schema_arrow, self._file.metadata
        self.sizes = [about.row_group(group).num_rows for group in range(about.num_row_groups)]

    def read(self, groups: range, names: Sequence[str]) -> Any:
        return self._file.read_row_groups(groups, columns=names).select(names)


class _FeatherGroups:
    """The record batches of a Feather file, also called Arrow IPC file. It is memory-mapped."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.schema, file = ipc.open_file(pa.memory_map(str(path))).schema, self._open(0)
        self.sizes = [file.get_batch(batch).num_rows for batch in range(file.num_record_batches)]

    def read(self, groups: range, names: Sequence[str]) -> Any:
        file = self._open(*map(self.schema.get_field_index, names))
        return pa.Table.from_batches(map(file.get_batch, groups), file.schema).select(names)

    def _open(self, *columns: int) -> Any:
        """Open the file with only these columns, since every included column gets decompressed."""
        options = ipc.IpcReadOptions(included_fields=[*columns])
        return ipc.open_file(pa.memory_map(str(self._path)), options=options)


def _is_feather(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(6) == b"ARROW1" or path.suffix in (".feather", ".arrow")
