"""The dialect of a csv file: the lines above the rows, the delimiter, the header and the decimal mark."""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import islice
from typing import Any, NamedTuple

from paramserver.tabular.columns.cells import NA_VALUES

#: Ties go to the earlier delimiter: text often contains commas, but seldom the others.
DELIMITERS = "\t;|,"
#: Lines that some programs write above the header: comments, and the `sep=` line that tells Excel the delimiter.
ABOVE = re.compile(r"\s*(#.*|sep=.?)?\s*")
NUMBER = re.compile(r"\s*[-+]?(\d+[.,]?\d*|[.,]\d+)([eE][-+]?\d+)?\s*")
#: A decimal comma. In a comma-delimited file, a comma before exactly three digits may separate thousands instead.
DECIMAL_COMMA = re.compile(r"\s*[-+]?\d*,\d+\s*")
QUOTED_COMMA = re.compile(r"\s*[-+]?\d*,(\d\d?|\d{4,})\s*")
#: First lines of other formats, which pass for a table if all lines happen to have the same number of delimiters.
NOT_CSV = (
    # Objects or lists of JSON.
    r"""\s*(\{\s*["']|\[\s*[\[{]|\[[^\]]*\],?\s*$)""",
    # A label and then NAME:VALUE pairs.
    r"[-+.\deE]+(,\d+)*( +[^\s,;|]+:[-+.\deE]+)+\s*$",
    # A label and a bar, and then words.
    r"[-+.\deE]+( [^,;|]*)? \|([^\s|]+ [^\s|]|( [^\s|]+){2,}\s*$)",
    # A label and a bar, and then NAME:VALUE pairs.
    r"[-+.\deE]+( [^,;|]*)?\|\w* [^|]*:[-+.\deE]+\s*$",
)
#: The beginning of Weka's ARFF format, whose comments may pass for a header.
ARFF = re.compile(r"(?:%.*\n|\r?\n)*@relation\s", re.IGNORECASE)
#: Number of rows that determine the dialect.
SAMPLE_ROWS = 100
YEARS = range(1900, 2101)

#: Takes the first row and those below it, and returns whether the first is a header.
HeaderRule = Callable[[Sequence[str], Sequence[Sequence[str]]], bool]


class OddLine(NamedTuple):
    """A first line that does not fit the lines below it, such as a title."""

    #: Counts from 1, and includes empty lines and comments.
    number: int
    text: str
    #: The number of cells in this line, and in most lines below it.
    width: int
    width_below: int


class Dialect(NamedTuple):
    """How to split the text of a file into rows and cells."""

    delimiter: str
    #: The decimal mark: a point or a comma.
    decimal: str
    #: Names of the columns; empty if there is no header.
    names: tuple[str, ...]
    #: Number of columns.
    width: int
    #: Number of lines above the first row, including the header.
    lines_above: int
    #: Whether the first row looks like that of another format, see `NOT_CSV`.
    is_foreign: bool
    #: The first line, if most lines below it have another width. The other fields then mean nothing.
    odd_line: OddLine | None


def sniff(text: str, named: Collection[str] | None = (), has_header: HeaderRule | None = None) -> Dialect | None:
    """Return the dialect of a file from its first rows; None if it has none.

    Args:
        text: the beginning of the file.
        named: column names known from the user, another file or the training data; None if these have no header.
        has_header: replaces the guess whether the first row is a header.
    """
    lines = [*io.StringIO(text, newline="")]
    above = next((number for number, line in enumerate(lines) if not ABOVE.fullmatch(line)), len(lines))
    splits = {delimiter: _split(lines[above:], delimiter) for delimiter in DELIMITERS}
    delimiter = max(DELIMITERS, key=lambda each: _fit([cells for _, cells in splits[each]]))
    if not splits[delimiter]:
        return None
    if len(splits[delimiter][0][1]) == 1 and (spaced := _split_at_spaces(lines[above:], named)):
        delimiter = " "
        splits = {" ": spaced}
    header_lines, first = splits[delimiter][0]
    rows = [cells for _, cells in splits[delimiter] if len(cells) == len(first)]
    is_header = _has_header(first, rows[1:], named) if has_header is None else has_header(first, rows[1:])
    # A spreadsheet fills the row of a title with empty cells.
    is_one_cell = len(first) == 1 or (is_header and not any(first[1:]) and any(any(row[1:]) for row in rows))
    odd_line = None
    # The header of a single column may have decimal commas or any text below it.
    if not is_one_cell or first[0] not in (named or ()):
        odd_line = _find_odd_line(lines, above + header_lines, delimiter, 1 if is_one_cell else len(first))
    # A title such as [Sales] says nothing about the format.
    example = lines[above] if odd_line is None else next(filter(str.strip, lines[odd_line.number :]))
    comma = QUOTED_COMMA if delimiter == "," else DECIMAL_COMMA
    return Dialect(
        delimiter,
        "," if any(comma.fullmatch(cell) for row in rows for cell in row) else ".",
        tuple(first) if is_header else (),
        len(first),
        above + header_lines * is_header,
        any(re.match(pattern, example) for pattern in NOT_CSV) or bool(ARFF.match(text)),
        odd_line,
    )


def _find_odd_line(lines: Sequence[str], number: int, delimiter: str, width: int) -> OddLine | None:
    """Return line `number`, which has `width` cells at `delimiter`, if most lines below it agree on another width."""
    line, *below = lines[number - 1 :]
    widths = [len(cells) for _, cells in _split(below, delimiter)]
    agreeing = widths.count(width) if width > 1 else 0
    if agreeing >= len(widths) / 2:
        return None
    # A title says nothing about the delimiter, so try them all.
    splits = {each: _split(below, each) for each in DELIMITERS} | {" ": _split_at_spaces(below, ())}
    counts = Counter((each, len(cells)) for each, rows in splits.items() for _, cells in rows if len(cells) > 1)
    for (each, width_below), count in counts.most_common(1):
        own_width = width if each == delimiter else len(next(split_lines([line], each)))
        if count > len(widths) / 2 and own_width != width_below:
            return OddLine(number, line.strip(), own_width, width_below)
    is_one_column = widths.count(1) == len(widths) > 1
    return OddLine(number, line.strip(), width, 1) if is_one_column and width > 1 else None


def split_lines(lines: Iterable[str], delimiter: str) -> Any:
    """Return a `csv.reader` that allows spaces before a quoted cell."""
    return csv.reader(lines, delimiter=delimiter, skipinitialspace=delimiter != " ")


def _split(lines: Sequence[str], delimiter: str) -> list[tuple[int, list[str]]]:
    """Return the first rows without blanks around their cells, each with the number of its last line."""
    reader = split_lines(lines, delimiter)
    rows = ([*map(str.strip, cells)] for cells in reader)
    try:
        return [*islice(((reader.line_num, cells) for cells in rows if any(cells)), SAMPLE_ROWS)]
    except csv.Error:
        return []


def _split_at_spaces(lines: Sequence[str], named: Collection[str] | None) -> list[tuple[int, list[str]]]:
    """Return the first rows, as `_split` does, if single spaces separate their cells.

    Return no rows if the spaces align the columns or follow another delimiter, or if no column has numbers: the lines
    may then be plain text.
    """
    split = _split(lines, " ")
    rows = [cells for _, cells in split]
    if _fit(rows) < len(rows) or not all(map(all, rows)) or lines[0].strip() in (named or ()):
        return []
    if any(all(row[0][-1] == each for row in rows[1:] or rows) for each in DELIMITERS):
        return []
    columns = zip(*(rows[1:] or rows), strict=True)
    has_numbers = any(sum(bool(NUMBER.fullmatch(cell)) for cell in cells) > len(cells) / 2 for cells in columns)
    return split if has_numbers else []


def _fit(rows: Sequence[Sequence[str]]) -> int:
    """Return how many rows have as many cells as the first; 0 if the first has only one."""
    width = len(rows[0]) if rows else 0
    return sum(len(row) == width for row in rows) if width > 1 else 0


def _has_header(first: Sequence[str], below: Sequence[Sequence[str]], named: Collection[str] | None) -> bool:
    """Return whether the first row is a header.

    It is a header if a word has numbers below it, or if the row has only text and one of its cells does not recur in
    its column. Numbers count as names if they are years above non-years, or pandas' default names 0, 1, 2, …
    """
    if {*first} & {*(named or ())}:
        return True
    numbers = [index for index, cell in enumerate(first) if NUMBER.fullmatch(cell)]
    words = [index for index, cell in enumerate(first) if cell and index not in numbers]
    if any(NUMBER.fullmatch(row[index]) for row in below for index in words):
        return True
    if not numbers:
        return named is not None and any(all(row[index] != first[index] for row in below) for index in words)
    headings = [first[index] for index in numbers]
    if headings == [*map(str, range(len(headings)))]:
        min_headings = 2 if words or not first[0] else 3
        return len(headings) >= min_headings
    return all(map(is_year, headings)) and not any(is_year(row[index]) for row in below for index in numbers)


def has_names(names: Collection[str], first: Sequence[str]) -> bool:
    """Return whether the first row has most of these names, or consists mostly of them."""
    return 2 * len({*first} & {*names}) > min(len(first), len(names))


def has_words_above_numbers(first: Sequence[str], below: Sequence[Sequence[str]]) -> bool:
    """Return whether the first row has no number, and one of its words has only numbers below it."""
    if any(map(NUMBER.fullmatch, first)):
        return False
    for index, word in enumerate(first):
        cells = [row[index] for row in below if row[index]]
        if word not in NA_VALUES and cells and all(map(NUMBER.fullmatch, cells)):
            return True
    return False


def is_year(cell: str) -> bool:
    """Return whether a cell is a year of the 20th or 21st century."""
    return cell.strip().isdigit() and int(cell) in YEARS
