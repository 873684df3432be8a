"""Reads csv files. The module `column_types` infers the types of their columns."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Collection, Generator, Iterator, Sequence
from contextlib import closing, suppress
from itertools import islice
from typing import Any, cast

import pyarrow as pa
from pyarrow import csv as arrow_csv

from paramserver.models.files.data_file import DataFile
from paramserver.models.loading.error_text import safe_error_text, safe_repr
from paramserver.tabular.columns.cells import Kind, without_blanks
from paramserver.tabular.columns.column_roles import ColumnChoice, clean_names
from paramserver.tabular.columns.column_types import ColumnConverter
from paramserver.tabular.readers.tables.arrow_threads import TrackedStream, tracked
from paramserver.tabular.readers.tables.column_table import ColumnTable, TableFile
from paramserver.tabular.readers.tables.csv_dialect import (
    NUMBER,
    HeaderRule,
    OddLine,
    has_names,
    has_words_above_numbers,
    is_year,
    sniff,
    split_lines,
)
from paramserver.tabular.readers.tables.streams import open_content
from paramserver.tabular.readers.unsupported import unsupported
from paramserver.tabular.source import row_locator
from paramserver.wire.errors import DataError

#: Number of bytes at the start of a file that determine its dialect.
SNIFF_BYTES = 1 << 18
#: Number of bytes that are parsed at once. The first block determines the types of the columns.
BLOCK_BYTES = 1 << 24
#: pyarrow reads up to 32 of its own blocks ahead, so they must be smaller than ours.
_ARROW_BLOCK_BYTES = 1 << 21


class CsvTable(ColumnTable):
    """A table in csv files. Errors name the file and the line."""

    def open_file(self, file: DataFile, row_groups: Sequence[int] = ()) -> TableFile:  # noqa: ARG002
        """Read the first lines of a file."""
        first = self.first
        if file == first.file:
            return first
        has_header = self._header_rule(first.is_csv_without_header)
        return CsvFile(file, first.names, has_header, self.choice)

    def _header_rule(self, first_file_has_none: bool = False) -> HeaderRule | None:
        """Return how to recognise a header if the files are expected to have none; None if nothing is known."""
        given = clean_names(self.choice.columns)
        known = self.choice.known
        if not (given or first_file_has_none or (known is not None and known.layout.is_csv_without_header)):
            return None
        names = given or ([*known.columns, known.label] if known is not None and known.has_names else [])

        def has_header(first: Sequence[str], below: Sequence[Sequence[str]]) -> bool:
            # A word proves nothing above ids, some of which may consist of digits.
            needs_numbers = not given if known is None else known.has_numbers(len(first))
            return has_names(names, first) or (needs_numbers and has_words_above_numbers(first, below))

        return has_header

    def _open_first(self, file: DataFile) -> CsvFile:
        choice = self.choice
        keys = choice.label, choice.weight, *choice.hash, *choice.features, *choice.ignore
        named: Collection[str] | None = [key for key in keys if key and not key.removeprefix("-").isdigit()]
        if choice.known is not None:
            named = [*choice.known.columns, choice.known.label] if choice.known.has_names else None
        first = CsvFile(file, named, self._header_rule(), choice)
        if first.is_empty and file == self.files[-1]:
            raise DataError(f"{file}: the file is empty; at least one row is expected")
        if not first.is_empty and len(first.names) == 1 and choice.has_label:
            raise unsupported(
                str(file),
                "it has only one column, but features and a label are needed. Cells must be separated by one comma, "
                "semicolon, tab, bar or space. Spaces must not align the columns, or begin or end a line. If this is a "
                "csv file, remove any lines above its header",
            )
        return first


class CsvFile(TableFile):
    """A csv file; for `named` and `has_header`, see `sniff`.

    Raises:
        DataError: if it is not a csv file, or `choice.columns` does not fit it.
    """

    def __init__(
        self, file: DataFile, named: Collection[str] | None, has_header: HeaderRule | None, choice: ColumnChoice
    ) -> None:
        with open_content(file, SNIFF_BYTES // 4) as content:
            head = content.read(SNIFF_BYTES)
        # The last row may not be complete.
        head = head if len(head) < SNIFF_BYTES else head[: head.rfind(b"\n") + 1]
        try:
            dialect = sniff(head.decode("utf-8-sig"), named, has_header)
        except UnicodeDecodeError as error:
            line = head.count(b"\n", 0, error.start) + 1
            raise _not_utf8(f"{file}:{line}") from None
        if dialect is None:
            super().__init__(file, ())
            self.is_empty = True
            return
        if dialect.is_foreign:
            raise unsupported(str(file), "its first line does not look like a row of a csv file")
        if dialect.odd_line is not None:
            raise _odd_line_error(file, dialect.odd_line)
        self._dialect = dialect
        self._head = head
        self.decimal = dialect.decimal
        names = clean_names(dialect.names) or _given_names(file, dialect.width, choice)
        super().__init__(file, names or [*map(str, range(dialect.width))])
        self.has_header = bool(names)
        self.is_csv_without_header = not dialect.names
        if has_header is None and any(NUMBER.fullmatch(name) and not is_year(name) for name in dialect.names):
            self.notes = (
                f"{file.name}: the first line, {dialect.delimiter.join(dialect.names)}, is read as the header. If it "
                "is a row, name the columns in `columns`",
            )

    def tables(self, names: Sequence[str]) -> Iterator[Any]:
        """Yield all rows as Arrow tables with these columns, whose cells are text.

        Raises:
            DataError: with the line, if a row is malformed.
        """
        try:
            with open_content(self.file) as content:
                head = content.head(BLOCK_BYTES)
                if len(head) < BLOCK_BYTES:
                    tables = self._parse(io.BytesIO(self._without_empty_rows(head)), names, BLOCK_BYTES)
                else:
                    tables = self._parse(content, names, min(BLOCK_BYTES, _ARROW_BLOCK_BYTES))
                with closing(tables):
                    for table in tables:
                        self.share_read = content.share_read
                        yield table
        except pa.ArrowInvalid as error:
            raise self._explained(error) from None

    def _parse(self, content: Any, names: Sequence[str], block_bytes: int) -> Generator[Any]:
        dialect = self._dialect
        numbers = [*map(str, range(dialect.width))]
        read = {numbers[self.names.index(name)]: name for name in names}
        options = {
            "read_options": arrow_csv.ReadOptions(
                column_names=numbers, skip_rows=dialect.lines_above, block_size=block_bytes
            ),
            "parse_options": arrow_csv.ParseOptions(
                delimiter=dialect.delimiter,
                newlines_in_values=True,
                invalid_row_handler=tracked(lambda row: "error" if row.text.strip() else "skip"),
            ),
            "convert_options": arrow_csv.ConvertOptions(
                column_types=dict.fromkeys(read, pa.string()),
                include_columns=[*read],
                null_values=[""],
                strings_can_be_null=True,
            ),
        }
        with arrow_csv.open_csv(TrackedStream(_QuotesFirst(content, dialect.delimiter)), **options) as reader:
            while batches := [*islice(reader, BLOCK_BYTES // block_bytes)]:
                columns = zip(*(map(without_blanks, batch.columns) for batch in batches), strict=True)
                yield pa.table([*map(pa.chunked_array, columns)], names=[*read.values()])

    def _without_empty_rows(self, content: bytes) -> bytes:
        """Drop the trailing empty rows that spreadsheets write."""
        filled = len(content.rstrip(f" \t\r\n{self._dialect.delimiter}".encode()))
        return content[: content.find(b"\n", filled) + 1 or None]

    def sample_kinds(self) -> dict[str, Kind | None]:
        """Return the kinds of the columns in the first rows. Errors are left to the worker that reads the file."""
        kinds = {}
        with suppress(pa.ArrowInvalid):
            for table in self._parse(io.BytesIO(self._head), self.names[: self._dialect.width], BLOCK_BYTES):
                for name, cells in zip(table.column_names, table.columns, strict=True):
                    column = ColumnConverter(str(self.file), name, None, self.decimal)
                    with suppress(DataError):
                        column.read(cells, str)
                    kinds[name] = column.kind
        return kinds

    def count_rows(self) -> int:
        """Return the number of rows."""
        return 0 if self.is_empty else sum(table.num_rows for table in self.tables(self.names[:1]))

    def place(self, row: int) -> str:
        """Return a row's `file:line`."""
        places = (place for place, _ in self.rows())
        return next(islice(places, row, None), row_locator(str(self.file))(row))

    def rows(self) -> Iterator[tuple[str, list[str]]]:
        """Yield each row's `file:line`, for error messages, and its cells."""
        above = self._dialect.lines_above
        with (
            open_content(self.file) as content,
            io.TextIOWrapper(cast(io.BytesIO, content), "utf-8-sig", "surrogateescape", newline="") as lines,
            # Python cannot read cells of more than 128 KiB.
            suppress(csv.Error),
        ):
            reader = split_lines(islice(lines, above, None), self._dialect.delimiter)
            for cells in reader:
                if len(cells) > 1 or "".join(cells).strip():
                    yield f"{self.file}:{above + reader.line_num}", cells

    def _explained(self, error: Exception) -> DataError:
        """Turn a pyarrow error into one with the line number, which pyarrow does not report."""
        for place, cells in self.rows():
            count = len(cells)
            expected = self._dialect.width
            if count != expected:
                noun = "cell" if count == 1 else "cells"
                return DataError(f"{place}: {count} {noun} found, {expected} expected")
            if any("\udc80" <= char <= "\udcff" for char in "".join(cells)):
                return _not_utf8(place)
        return DataError(f"{self.file}: {safe_error_text(error)}")


class _QuotesFirst(io.BufferedIOBase):
    """Removes the spaces before quoted cells from a stream. pyarrow would take such quotes for text."""

    def __init__(self, content: io.BufferedIOBase, delimiter: str) -> None:
        self._content = content
        self._rest = b""
        # Inside a quoted cell, this matches only before the closing quote, where the spaces are stripped anyway.
        start = re.escape(delimiter.strip(" ")) + r"\r\n"
        self._spaces = re.compile(rf' (?<![^{start}] ) *(?="(?!")|"" *(?![^{start}]))'.encode())

    def read(self, count: int | None = None, /) -> bytes:
        """Read up to `count` bytes. They end with a line, unless that is longer."""
        assert count is not None
        block = self._rest + self._content.read(count - len(self._rest))
        end = block.rfind(b"\n") + 1 or len(block)
        block, self._rest = block[:end], block[end:]
        return self._spaces.sub(b"", block) if b'"' in block and b" " in block else block


def _given_names(file: DataFile, width: int, choice: ColumnChoice) -> list[str]:
    """Return the names from `columns` for a file of this width; [] if the columns are matched by position instead.

    Raises:
        DataError: if they do not fit the training data.
    """
    names = clean_names(choice.columns)
    if len(names) in (0, width):
        return names
    if choice.known is None or choice.is_warm_start:
        raise DataError(f"{file} has {width} columns, but `columns` has {len(names)} names: name them all, in order")
    without_label = [name for name in names if name != choice.known.label]
    return without_label if len(without_label) == width else []


def _odd_line_error(file: DataFile, line: OddLine) -> DataError:
    noun = "cell" if line.width == 1 else "cells"
    return unsupported(
        f"{file}:{line.number}",
        f"the first line has {line.width} {noun}, but the lines below it have {line.width_below}. It holds "
        f"{safe_repr(line.text[:100])}. If it is a title or a remark, delete it or put # before it. If it is the "
        "header or a row, give it one cell for each column",
    )


def _not_utf8(place: str) -> DataError:
    return DataError(f"{place}: not UTF-8 text; save the file as UTF-8, in Excel as 'CSV UTF-8'")
