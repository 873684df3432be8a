"""Reads csv, Parquet and Feather files as one table. It may be split over several files, as Spark writes it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from glob import has_magic
from pathlib import Path
from typing import Any

import pyarrow as pa

from paramserver.tabular.columns.column_roles import ColumnChoice, Columns
from paramserver.tabular.columns.reader import TableReader
from paramserver.tabular.readers.npy_folder import cached_source
from paramserver.tabular.source import Rows, Source
from paramserver.wire.errors import DataError


class TableFile(ABC):
    """A file of a table. The names of its folders can be columns too, such as `day=monday` from Spark or pyarrow.

    Args:
        table: the file, folder or pattern that the user has named.
        path: the file.
        names: the names of its columns.
    """

    #: False if the names of the columns are only their numbers.
    has_header = True
    #: The columns that were the index of a pandas table.
    index: Sequence[str] = ()
    #: The decimal mark of a csv file; empty if the columns have types.
    decimal = ""

    def __init__(self, table: Path, path: Path, names: Sequence[str]) -> None:
        self.path = path
        below = next((index for index, name in enumerate(table.parts) if has_magic(name)), len(table.parts))
        cells = (folder.partition("=") for folder in path.parts[below:-1])
        self._folders = {name: cell for name, sign, cell in cells if sign and name not in names}
        #: The names of all columns.
        self.names = [*names, *self._folders]

    @abstractmethod
    def tables(self, names: Sequence[str]) -> Iterator[Any]:
        """Yield all rows as Arrow tables with these columns, which must be stored in the file.

        Raises:
            DataError: if the file is malformed.
        """

    def blocks(self, names: Sequence[str]) -> Iterator[dict[str, Any]]:
        """Yield these columns in blocks of rows, as Arrow arrays. Columns may also come from folder names."""
        for table in self.tables([name for name in names if name not in self._folders]):
            cells = {name: table[name] for name in table.column_names}
            for name, text in self._folders.items():
                # Plain integers become numbers; anything else stays text.
                value: Any = int(text) if text.isdigit() and str(int(text)) == text else text
                cells[name] = pa.repeat(value, table.num_rows)
            if table.num_rows:
                yield cells


def open_parts(path: Path, files: Sequence[TableFile], choice: ColumnChoice, place: Callable[[int], str]) -> Source:
    """Return the rows of all files as one source. Workers of a machine share a large table, see `cached_source`.

    Args:
        path: the file, folder or pattern.
        files: its files. Their columns may be in different orders.
        choice: what to read.
        place: returns where a row is, for error messages.

    Raises:
        DataError: if a file is malformed, the columns of the files differ, or there are no rows.
    """
    first = files[0]
    for file in files:
        if other := {*file.names} ^ {*first.names}:
            raise DataError(f"{file.path}: the columns differ from those of {first.path}, for example {min(other)!r}")
    columns = Columns(str(path), first.names, choice, first.index, has_header=first.has_header)
    reader = TableReader(columns, place, first.decimal)

    def blocks() -> Iterator[Rows]:
        start = 0
        for file in files:
            for cells in file.blocks(reader.names):
                rows = reader.read(cells, start)
                start += len(rows.y)
                yield rows
        if not start:
            raise DataError(f"{path}: there is a header but no rows")

    source = cached_source(path, [file.path for file in files], choice, blocks, reader.source)
    source.place = place
    return source
