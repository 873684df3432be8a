"""A table with named columns, in csv, Parquet or Feather files. Its first file decides which columns it has."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import groupby, islice
from typing import Any

import pyarrow as pa

from paramserver.models.files.data_file import DataFile, spread
from paramserver.tabular.columns.cells import Kind
from paramserver.tabular.columns.column_roles import Columns, clean_names
from paramserver.tabular.columns.column_types import ColumnConverter
from paramserver.tabular.columns.reader import TableReader
from paramserver.tabular.readers.tables.file_table import FileTable
from paramserver.tabular.readers.tables.partitions import partition_column, partition_values, text_partitions
from paramserver.tabular.readers.tables.pieces import Piece
from paramserver.tabular.source import Rows, Source
from paramserver.wire.errors import DataError

#: The beginnings of this many files decide which columns hold text or dates, if no worker reads all files.
SAMPLED_FILES = 8


class TableFile(ABC):
    """A file of a table, or some of its row groups. `names` are the columns that are stored in it."""

    #: False if the names of the columns are only their numbers.
    has_header = True
    #: Whether the first line of a csv file is a row. The user may have named its columns.
    is_csv_without_header = False
    #: Whether the file is known to have no rows. It may then lack the columns of the others.
    is_empty = False
    #: The columns that were the index of a pandas table.
    index: Sequence[str] = ()
    #: The decimal mark of a csv file; empty if the columns have types.
    decimal = ""
    #: Assumptions that the user should check.
    notes: tuple[str, ...] = ()
    #: The share that `tables` has read, from 0 to 1.
    share_read = 0.0

    def __init__(self, file: DataFile, names: Sequence[str]) -> None:
        self.file = file
        self.partitions = {name: text for name, text in partition_values(file).items() if name not in names}
        #: The names of all columns, including those in the file's path.
        self.names = [*names, *self.partitions]
        #: The values of a named pandas index that is stored as a range, and not as a column. It is not in `names`.
        self.range_indexes: dict[str, range] = {}

    def type_of(self, name: str) -> Any:  # noqa: ARG002
        """Return the Arrow type of a stored column. In a file without types, it is text."""
        return pa.string()

    @abstractmethod
    def tables(self, names: Sequence[str]) -> Iterator[Any]:
        """Yield all rows as Arrow tables with these columns, which must be stored in the file.

        Raises:
            DataError: if the file is malformed.
        """

    @abstractmethod
    def sample_kinds(self) -> dict[str, Kind | None]:
        """Return the kinds of the stored columns, as far as the file's header or first rows show them."""

    @abstractmethod
    def count_rows(self) -> int:
        """Return the number of rows. This may be slow."""

    @abstractmethod
    def place(self, row: int) -> str:
        """Return where a row is, for error messages. This may be slow."""


class ColumnTable(FileTable):
    """A table whose files may order their columns differently, and may differ in the columns that are not used."""

    @abstractmethod
    def open_file(self, file: DataFile, row_groups: Sequence[int] = ()) -> TableFile:
        """Read the header of a file. Without `row_groups`, the result has all its rows."""

    def _open_first(self, file: DataFile) -> TableFile:
        """Like `open_file`, while the columns of the table are not known yet."""
        return self.open_file(file)

    @cached_property
    def first(self) -> TableFile:
        """The first file that is not empty, or else the last file."""
        for file in self.files:
            opened = self._open_first(file)
            if not opened.is_empty:
                break
        return opened

    @cached_property
    def columns(self) -> Columns:
        """The columns of the first file, and what to read from them."""
        first = self.first
        ignored = [name for name in self.choice.ignore if not self._is_only_in_later_files(name)]
        choice = replace(self.choice, ignore=ignored)
        return Columns(
            self.name,
            first.names,
            choice,
            first.index,
            has_header=first.has_header,
            is_csv_without_header=first.is_csv_without_header,
            partitions=first.partitions,
        )

    def _is_only_in_later_files(self, name: str) -> bool:
        if self.choice.known is not None or name in self.first.names or name.removeprefix("-").isdigit():
            return False
        # Search for the column, so that a misspelt name is still an error. A new column is usually in the last file.
        return any(name in self.open_file(file).names for file in reversed(self.files))

    @cached_property
    def text_partitions(self) -> set[str]:
        """The columns in the names of folders that hold text."""
        return text_partitions(self.files)

    @cached_property
    def _sampled_kinds(self) -> dict[str, Kind]:
        """The kinds that a shard cannot find alone: in its pieces, a column may be empty or have another type."""
        kinds: dict[str, Kind] = {name: "category" for name in self.first.partitions if name in self.text_partitions}
        files = [opened for opened in map(self.open_file, spread(self.files, SAMPLED_FILES)) if not opened.is_empty]
        samples = [opened.sample_kinds() for opened in files]
        for name in TableReader(self.columns, self.first.place).names_without_kind:
            candidates = {kind for sample in samples if (kind := sample.get(name))}
            if len(candidates) > 1:
                kinds[name] = self._kind_of_first_values(name, files) or min(candidates)
            elif candidates - {"number"}:
                kinds[name] = candidates.pop()
        return kinds

    def _kind_of_first_values(self, name: str, files: Sequence[TableFile]) -> Kind | None:
        """Read the first block of each file until the column has a value. The type of an empty column means nothing."""
        column = ColumnConverter(self.name, name, None, self.first.decimal)
        for opened in files:
            for cells in islice(self.cells_of(opened, [name]), 1):
                column.read(cells[name], opened.place)
            if column.kind is not None:
                break
        return column.kind

    def cells_of(self, opened: TableFile, names: Sequence[str]) -> Iterator[dict[str, Any]]:
        """Yield these columns of a file in blocks of rows, as Arrow arrays."""
        if opened.is_empty:
            return
        self._check_columns(opened, names)
        for table in opened.tables([name for name in names if name not in opened.partitions]):
            cells = {name: table[name] for name in table.column_names}
            for name, text in opened.partitions.items():
                cells[name] = partition_column(text, name in self.text_partitions, table.num_rows)
            if table.num_rows:
                yield cells

    def _check_columns(self, opened: TableFile, used: Sequence[str]) -> None:
        """Refuse a file that lacks a column which is used, or has one that would be a feature if all files had it."""
        first = self.first
        choice = self.choice
        if not first.has_header and len(opened.names) != len(first.names):
            raise DataError(f"{opened.file}: {len(opened.names)} columns, but {first.file} has {len(first.names)}")
        for name in sorted({*used} - {*opened.names}):
            is_feature = choice.known is None and name in self.columns.roles().features
            advice = ", or leave out the column with `ignore` or `features`" if is_feature else ""
            raise DataError(
                f"{opened.file}: column {name!r} is missing, which {first.file} has. Correct or remove the file{advice}"
            )
        if choice.known is None and not choice.features:
            names = Columns(self.name, opened.names, choice, opened.index).names
            for name in sorted({*names} - {*first.names, *clean_names(choice.ignore)}):
                raise DataError(
                    f"{opened.file} has the column {name!r}, which {first.file} lacks. Leave it out with ignore = "
                    f"[{name!r}], or list the columns to use in `features`"
                )

    def _parser(self, pieces: Sequence[Piece], is_everything: bool) -> _ColumnParser:
        needs_sample = not is_everything and self.choice.known is None
        return _ColumnParser(self, pieces, self._sampled_kinds if needs_sample else {})

    def _stream_file(self, file: DataFile) -> Iterator[Source]:
        opened = self.open_file(file)
        start = 0
        for cells in self.cells_of(opened, TableReader(self.columns, opened.place).names):
            # Each block has a new reader, because the categories of all blocks could take too much memory.
            reader = TableReader(self.columns, _counting_from(start, opened.place), self.first.decimal)
            source = reader.source(reader.read(cells))
            start += source.rows
            yield source


class _ColumnParser:
    """The `Parser` of a `ColumnTable`; `kinds` has the column kinds that are already known."""

    def __init__(self, table: ColumnTable, pieces: Sequence[Piece], kinds: dict[str, Kind]) -> None:
        self._table = table
        self._pieces = pieces
        first = table.first
        self._reader = TableReader(table.columns, self.place, first.decimal, kinds)
        # `allow_missing` matters only when the rows are used.
        choice = replace(table.choice, allow_missing=True)
        self.settings: object = choice, first.names, first.decimal, kinds, sorted(table.text_partitions)
        self.empty_files: list[DataFile] = []

    def blocks(self, report: Callable[[int], None]) -> Iterator[Rows]:
        self.empty_files = []
        row_count = 0
        done_bytes = 0
        for opened, size in self._files():
            first_row = row_count
            for cells in self._table.cells_of(opened, self._reader.names):
                rows = self._reader.read(cells, row_count)
                row_count += len(rows.y)
                report(done_bytes + int(opened.share_read * size))
                yield rows
            done_bytes += size
            if row_count == first_row:
                self.empty_files.append(opened.file)
        if not row_count:
            raise DataError(f"{self._pieces[0].file}: there is a header but no rows")

    def source(self, rows: Rows) -> Source:
        source = self._reader.source(rows)
        source.notes += self._table.first.notes
        return source

    def place(self, row: int) -> str:
        for opened, _ in self._files():
            if opened.file == self._pieces[-1].file:
                break
            count = opened.count_rows()
            if row < count:
                break
            row -= count
        return opened.place(row)

    def _files(self) -> Iterator[tuple[TableFile, int]]:
        """Open the files one by one, and yield each with the size of its pieces."""
        for file, group in groupby(self._pieces, lambda piece: piece.file):
            pieces = [*group]
            row_groups = [piece.row_group for piece in pieces if piece.row_group is not None]
            yield self._table.open_file(file, row_groups), sum(piece.size for piece in pieces)


def _counting_from(start: int, place: Callable[[int], str]) -> Callable[[int], str]:
    return lambda row: place(start + row)
