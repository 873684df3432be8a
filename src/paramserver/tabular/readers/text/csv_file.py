"""Reads csv files. The module `column_types` infers the types of their columns."""

from __future__ import annotations

import csv
import io
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, cast

import pyarrow as pa
from pyarrow import csv as arrow_csv

from paramserver.models.loading.error_text import safe_error_text
from paramserver.tabular.columns.column_roles import ColumnChoice, clean_names
from paramserver.tabular.readers.parts import TableFile, open_parts
from paramserver.tabular.readers.text.csv_dialect import NUMBER, is_year, sniff
from paramserver.tabular.readers.text.streams import open_decompressed, read_from
from paramserver.tabular.readers.unsupported import unsupported
from paramserver.tabular.source import Source, row_locator
from paramserver.wire.errors import DataError

#: Number of bytes at the start of a file that determine its dialect.
SNIFF_BYTES = 1 << 18
#: Number of bytes that are parsed at once. The first block determines the types of the columns.
BLOCK_BYTES = 1 << 24


class CsvFile(TableFile):
    """A csv file.

    Args:
        table: the file, folder or pattern that the user has named.
        path: the file.
        named: column names that are known, see `sniff`.

    Raises:
        DataError: if it is empty or not a csv file.
    """

    def __init__(self, table: Path, path: Path, named: Collection[str] | None) -> None:
        with open_decompressed(path) as file:
            head = read_from(file, SNIFF_BYTES, path)
        # The last row may not be complete.
        head = head if len(head) < SNIFF_BYTES else head[: head.rfind(b"\n") + 1]
        try:
            dialect = sniff(head.decode("utf-8-sig"), named)
        except UnicodeDecodeError as error:
            line = head.count(b"\n", 0, error.start) + 1
            raise _not_utf8(f"{path}:{line}") from None
        if dialect is None:
            raise DataError(f"{path}: the file is empty; at least one row is expected")
        if dialect.is_foreign:
            raise unsupported(path, "its first line does not look like a row of a csv file")
        self._dialect = dialect
        self.decimal = dialect.decimal
        super().__init__(table, path, clean_names(dialect.names) or [*map(str, range(dialect.width))])
        self.has_header = bool(dialect.names) or len(self.names) > dialect.width
        self.notes: tuple[str, ...] = ()
        if any(NUMBER.fullmatch(name) and not is_year(name) for name in dialect.names):
            self.notes = (
                f"{path.name}: the first line, {dialect.delimiter.join(dialect.names)}, is read as the header. If it "
                "is a row, write column names above it",
            )

    def tables(self, names: Sequence[str]) -> Iterator[Any]:
        """Yield all rows as Arrow tables with these columns, whose cells are text.

        Raises:
            DataError: with the line, if a row is malformed.
        """
        dialect = self._dialect
        numbers = [*map(str, range(dialect.width))]
        read = {numbers[self.names.index(name)]: name for name in names}
        options = {
            "read_options": arrow_csv.ReadOptions(
                column_names=numbers, skip_rows=dialect.lines_above, block_size=BLOCK_BYTES
            ),
            "parse_options": arrow_csv.ParseOptions(
                delimiter=dialect.delimiter,
                newlines_in_values=True,
                invalid_row_handler=lambda row: "error" if row.text.strip() else "skip",
            ),
            "convert_options": arrow_csv.ConvertOptions(
                column_types=dict.fromkeys(read, pa.string()),
                include_columns=[*read],
                null_values=[""],
                strings_can_be_null=True,
            ),
        }
        try:
            with self._opened() as file, arrow_csv.open_csv(file, **options) as reader:
                for batch in reader:
                    yield pa.Table.from_batches([batch]).rename_columns([*read.values()])
        except pa.ArrowInvalid as error:
            raise self._explained(error) from None

    def _opened(self) -> Any:
        """Open the file. If it is small, drop the trailing empty rows that spreadsheets write."""
        with open_decompressed(self.path) as file:
            content = read_from(file, BLOCK_BYTES, self.path)
        if len(content) == BLOCK_BYTES:
            return open_decompressed(self.path)
        filled = len(content.rstrip(f" \t\r\n{self._dialect.delimiter}".encode()))
        return io.BytesIO(content[: content.find(b"\n", filled) + 1 or None])

    def rows(self) -> Iterator[tuple[str, list[str]]]:
        """Yield each row's `file:line`, for error messages, and its cells."""
        above = self._dialect.lines_above
        with (
            open_decompressed(self.path) as file,
            io.TextIOWrapper(cast(io.BytesIO, file), "utf-8-sig", "surrogateescape", newline="") as lines,
            # Python cannot read cells of more than 128 KiB.
            suppress(csv.Error),
        ):
            reader = csv.reader(islice(lines, above, None), delimiter=self._dialect.delimiter)
            for cells in reader:
                if len(cells) > 1 or "".join(cells).strip():
                    yield f"{self.path}:{above + reader.line_num}", cells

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
        return DataError(f"{self.path}: {safe_error_text(error)}")


def _not_utf8(place: str) -> DataError:
    return DataError(f"{place}: not UTF-8 text; save the file as UTF-8, in Excel as 'CSV UTF-8'")


def open_csv(path: Path, parts: Sequence[Path], choice: ColumnChoice) -> Source:
    """Return the rows of one or several csv files as a source, see `open_parts`. Errors name the file and the line."""
    keys = choice.label, choice.weight, *choice.hash, *choice.features, *choice.ignore
    named: Collection[str] | None = [key for key in keys if key and not key.removeprefix("-").isdigit()]
    if choice.known is not None:
        named = [*choice.known.columns, choice.known.label] if choice.known.columns else None
    parts = [part for part in parts if part.stat().st_size] or parts[:1]
    first = CsvFile(path, parts[0], named)
    if len(first.names) == 1 and choice.has_label:
        raise unsupported(
            first.path,
            "it has only one column, but features and a label are needed. Cells must be separated by one comma, "
            "semicolon, tab, bar or space. Spaces must not align the columns, or begin or end a line. If this is a csv "
            "file, remove any lines above its header",
        )
    files = [first, *(CsvFile(path, part, first.names if first.has_header else None) for part in parts[1:])]

    def place(row: int) -> str:
        places = (line for file in files for line, _ in file.rows())
        return next(islice(places, row, None), row_locator(str(path))(row))

    source = open_parts(path, files, choice, place)
    source.notes += first.notes
    return source
