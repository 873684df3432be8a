"""Finds the kind of an Arrow column, and converts it to numbers. Types decide, never the content.

Numbers and booleans are numbers, dates are days since 1970, and text is a category. A pandas categorical is a category
too, even if its values are numbers.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Literal

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

Kind = Literal["number", "date", "category"]

DAY_US = 86_400_000_000
#: Cells that count as missing in a column of numbers or dates. In a text column, only an empty cell does.
NA_VALUES = "", "NA", "N/A", "#N/A", "<NA>", "n/a", "na", "NaN", "nan", "-nan", "NULL", "null", "None", "none", "?", "."


def string_array(*strings: str) -> Any:
    """Return an Arrow array of text. `pa.array` would import pandas, which is slow."""
    encoded = [text.encode() for text in strings]
    ends = np.cumsum([0, *map(len, encoded)], dtype=np.int32)
    return pa.StringArray.from_buffers(len(strings), pa.py_buffer(ends), pa.py_buffer(b"".join(encoded)))


_NA_VALUES = string_array(*NA_VALUES)
_EMPTY = pa.nulls(1, pa.string())[0]
_FIRST_DAY, _SPACE = string_array("1970-01-01", " ")
#: As pandas and R write them.
_CAPITALISED_BOOLEANS = "True", "False", "TRUE", "FALSE"
#: The types that are tried for text that is not numeric.
NON_NUMERIC_TYPES = pa.bool_(), pa.timestamp("us"), pa.timestamp("us", "UTC")


def kind_of(type_: Any) -> Kind | None:
    """Return the kind of a column of this Arrow type; None if it cannot be used."""
    types = pa.types
    if types.is_dictionary(type_) or is_text(type_):
        return "category"
    if types.is_temporal(type_):
        return "date"
    is_number = types.is_integer(type_) or types.is_floating(type_) or types.is_boolean(type_)
    return "number" if is_number or types.is_decimal(type_) or types.is_null(type_) else None


def is_text(type_: Any) -> bool:
    """Return whether an Arrow type is text that is not dictionary-encoded."""
    types = pa.types
    return bool(types.is_string(type_) or types.is_large_string(type_) or types.is_string_view(type_))


def to_floats(cells: Any) -> NDArray[np.float64]:
    """Return the numbers of an Arrow array, or the days since 1970; NaN for missing values."""
    cells = to_plain_array(cells)
    if pa.types.is_temporal(cells.type):
        return _days(cells)
    if pa.types.is_boolean(cells.type):
        cells = cells.cast(pa.int8())
    return to_numpy(cells.cast(pa.float64(), safe=False), np.nan)


def to_numpy(cells: Any, fill: float = 0) -> NDArray[Any]:
    """Return an Arrow array of numbers as a numpy array, with `fill` for missing values.

    pyarrow's own conversion would import pandas, which takes as long as all other imports of a worker.
    """
    dtype = np.dtype(cells.type.to_pandas_dtype())
    values = np.frombuffer(cells.buffers()[1], dtype, len(cells), cells.offset * dtype.itemsize)
    return (
        np.where(to_numpy(cells.is_valid().cast(pa.uint8())), values, dtype.type(fill)) if cells.null_count else values
    )


def from_numpy(values: NDArray[Any]) -> Any:
    """Return numbers or booleans of shape (n,) as an Arrow array in which NaN is missing.

    `pa.array` would import pandas, see `to_numpy`.
    """
    is_known = np.packbits(values == values, bitorder="little")
    data = np.packbits(values, bitorder="little") if values.dtype.kind == "b" else np.ascontiguousarray(values)
    buffers = [pa.py_buffer(is_known), pa.py_buffer(np.require(data, requirements="A"))]
    return pa.Array.from_buffers(pa.from_numpy_dtype(values.dtype), len(values), buffers)


def with_nulls(strings: Any) -> Any:
    """Strip the spaces around the text of numbers or dates, and replace missing values with null."""
    cells = pc.utf8_trim_whitespace(strings)
    return pc.if_else(pc.is_in(cells, _NA_VALUES), _EMPTY, cells)


def parse_strings(strings: Any, decimal: str = ".") -> Any:
    """Parse text as an Arrow array of numbers, booleans or dates; return it unchanged unless every cell parses."""
    cells = with_nulls(strings)
    if decimal == ",":
        cells = pc.replace_substring_regex(cells, r"^([-+]?\d*),(\d+)$", r"\1.\2")
    with suppress(pa.ArrowInvalid):
        floats = cells.cast(pa.float64())
        with suppress(pa.ArrowInvalid):
            # Cast only whole numbers: a cast that fails on fractions is slow.
            return cells.cast(pa.int64()) if pc.all(pc.equal(pc.floor(floats), floats)).as_py() else floats
        return floats
    for type_ in NON_NUMERIC_TYPES:
        with suppress(pa.ArrowInvalid):
            return cells.cast(type_)
    with suppress(pa.ArrowInvalid):
        # Times of day are fractions of a day.
        return pc.binary_join_element_wise(_FIRST_DAY, cells, _SPACE).cast(pa.timestamp("us"))
    return strings


def as_text(cells: Any) -> Any:
    """Return an Arrow array as text. Integers have no decimal point, even if a missing value has made them floats."""
    cells = to_plain_array(cells)
    if pa.types.is_floating(cells.type):
        # polars keeps NaN apart from missing values.
        cells = pc.if_else(pc.is_nan(cells), pa.nulls(len(cells), cells.type), cells)
        if pc.all(pc.equal(pc.floor(cells), cells), min_count=0).as_py():
            cells = cells.cast(pa.int64(), safe=False)
    return cells.cast(pa.string())


def without_blanks(strings: Any) -> Any:
    """Strip the blanks around each cell of an Arrow array of text. A cell that has only blanks becomes missing."""
    # As int8, the bytes of blanks outside ASCII are negative. This test is so fast that most columns pay nothing.
    if np.frombuffer(strings.buffers()[2] or b"", np.int8).min(initial=127) > ord(" "):
        return strings
    if b'"' in bytes(strings.buffers()[2]):
        # pandas keeps the quotes of a cell that begins with a blank.
        strings = pc.replace_substring_regex(strings, r'^\s+"(.*)"\s*$', r"\1")
    cells = pc.utf8_trim_whitespace(strings)
    return pc.if_else(pc.binary_length(cells).cast(pa.bool_()), cells, _EMPTY)


def category_names(strings: Any) -> Any:
    """Return an Arrow array of text without blanks around it, so that it is spelt the same in every kind of table.

    This also removes the ".0" that pandas adds to whole numbers if another cell is empty.
    """
    strings = without_blanks(strings)
    if not (np.frombuffer(strings.buffers()[2] or b"", np.uint8) == ord(".")).any():
        return strings
    return pc.replace_substring_regex(strings, r"^(-?\d+)\.0+$", r"\1")


def with_lowercase_booleans(strings: Any) -> Any:
    """Return an Arrow array of text in which booleans from a csv file are spelt like those of a typed column."""
    content = bytes(strings.buffers()[2] or b"")
    # Searching for single bytes is so fast that other columns pay almost nothing.
    if b"T" not in content and b"F" not in content:
        return strings
    return pc.if_else(pc.is_in(strings, string_array(*_CAPITALISED_BOOLEANS)), pc.ascii_lower(strings), strings)


def text_bytes(strings: Any) -> tuple[NDArray[np.uint8], NDArray[np.int64], NDArray[np.int64]]:
    """Return the bytes of a `pa.StringArray`, and the start and the length of each cell. A missing cell is empty."""
    _, offsets, content = strings.buffers()
    bounds = np.frombuffer(offsets, np.int32, len(strings) + 1, 4 * strings.offset).astype(np.int64)
    lengths = np.diff(bounds)
    if strings.null_count:
        lengths *= to_numpy(strings.is_valid().cast(pa.uint8()))
    return np.frombuffer(content or b"", np.uint8)[bounds[0] : bounds[-1]], bounds[:-1] - bounds[0], lengths


def to_plain_array(cells: Any) -> Any:
    """Return an Arrow array in one piece, without a dictionary."""
    if isinstance(cells, pa.ChunkedArray):
        cells = pa.concat_arrays(cells.chunks) if cells.num_chunks else pa.nulls(0, cells.type)
    if not isinstance(cells, pa.DictionaryArray):
        return cells
    values = cells.dictionary
    # pyarrow's `take` does not support the string type that polars uses.
    return (values.cast(pa.string()) if is_text(values.type) else values).take(cells.indices)


def _days(cells: Any) -> NDArray[np.float64]:
    """Return dates and times as days since 1970-01-01, and durations and times of day as days."""
    types = pa.types
    if types.is_duration(cells.type):
        unit = pa.duration("us")
    elif types.is_time(cells.type):
        unit = pa.time64("us")
    else:
        unit = pa.timestamp("us", getattr(cells.type, "tz", None))
    return np.asarray(to_floats(cells.cast(unit, safe=False).cast(pa.int64())) / DAY_US)
