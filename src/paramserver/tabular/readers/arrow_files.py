"""Reads Parquet and Feather files."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyarrow import ipc, parquet

from paramserver.models.loading.error_text import safe_error_text
from paramserver.tabular.columns.column_roles import ColumnChoice, clean_names
from paramserver.tabular.readers.parts import TableFile, open_parts
from paramserver.tabular.source import Source, row_locator
from paramserver.wire.errors import DataError

#: Maximum number of rows that are converted at once.
BLOCK_ROWS = 1 << 16


def open_arrow(path: Path, parts: Sequence[Path], choice: ColumnChoice) -> Source:
    """Return the rows of one or several Parquet or Feather files as a source, see `open_parts`."""
    files = [ArrowFile(path, part) for part in parts]
    # An empty part may lack the columns of the others.
    return open_parts(path, [file for file in files if not file.is_empty] or files[:1], choice, row_locator(str(path)))


class ArrowFile(TableFile):
    """A Parquet or Feather file."""

    def __init__(self, table: Path, path: Path) -> None:
        with path.open("rb") as file:
            self._is_feather = file.read(6) == b"ARROW1" or path.suffix in (".feather", ".arrow")
        with _opened(path) as file:
            if self._is_feather:
                reader = ipc.open_file(file)
                self._schema = reader.schema
                self.is_empty = not reader.num_record_batches
            else:
                reader = parquet.ParquetFile(file)
                self._schema = reader.schema_arrow
                self.is_empty = not reader.metadata.num_rows
        super().__init__(table, path, clean_names(self._schema.names))
        written = self._schema.pandas_metadata or {}
        self.index = [name for name in written.get("index_columns", []) if isinstance(name, str)]
        #: The columns that were pandas categoricals. Parquet has no categorical type for numbers.
        self._categories = [
            each["field_name"] for each in written.get("columns", []) if each["pandas_type"] == "categorical"
        ]

    def tables(self, names: Sequence[str]) -> Iterator[Any]:
        """Yield all rows as Arrow tables with these columns."""
        # The names in the file, before `clean_names`.
        field_of = dict(zip(self.names, self._schema.names, strict=False))
        fields = [field_of[name] for name in names]
        for batch in self._batches(fields):
            table = pa.Table.from_batches([batch]).select(fields).rename_columns(names)
            for number, name in enumerate(names):
                if fields[number] in self._categories and not pa.types.is_dictionary(table[name].type):
                    table = table.set_column(number, name, table[name].dictionary_encode())
            for start in range(0, table.num_rows, BLOCK_ROWS):
                yield table.slice(start, BLOCK_ROWS)

    def _batches(self, fields: Sequence[str]) -> Iterator[Any]:
        """Yield the record batches of the file. Only these fields are decompressed."""
        with _opened(self.path) as file:
            if self._is_feather:
                options = ipc.IpcReadOptions(included_fields=[*map(self._schema.get_field_index, fields)])
                reader = ipc.open_file(file, options=options)
                yield from map(reader.get_batch, range(reader.num_record_batches))
            else:
                yield from parquet.ParquetFile(file).iter_batches(BLOCK_ROWS, columns=fields)


@contextmanager
def _opened(path: Path) -> Iterator[Any]:
    """Open a file for pyarrow, and turn its errors into a `DataError`."""
    try:
        with pa.OSFile(str(path)) as file:
            yield file
    except (pa.ArrowException, OSError) as error:
        raise DataError(f"{path}: not a readable Parquet or Feather file: {safe_error_text(error)}") from None
