"""Infers the kind of a column, and converts its cells to numbers.

In a typed table, the type decides. In a csv file, a column holds numbers, dates or booleans if all its cells do. If
only most of them do, an error asks the user to decide.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from paramserver.models.loading.error_text import safe_repr
from paramserver.tabular.columns.cells import (
    Kind,
    as_text,
    category_names,
    is_text,
    kind_of,
    parse_strings,
    to_floats,
    to_numpy,
    to_plain_array,
    with_lowercase_booleans,
    with_nulls,
)
from paramserver.wire.errors import DataError

#: Patterns of cells that look like dates or numbers, even if they cannot be parsed.
LOOKALIKE_PATTERNS: dict[Kind, str] = {
    "date": r"^(\d{4}[-/.]\d\d?[-/.]\d\d?|\d\d?[-/.]\d\d?[-/.]\d{2,4})([ T].*)?$",
    "number": r"^[-+$€£¥]*\s*(\d[\d.,' \x{00a0}\x{202f}]*|[.,]\d+)([eE][-+]?\d+)?\s*[%$€£¥]?$",
}
#: A float type holds all whole numbers up to 2 to this power.
_EXACT_BITS = {pa.float32(): 24, pa.float64(): 53}


class ColumnConverter:
    """Converts one column to numbers. Its kind comes from the job or the training data, or else from its first rows.

    Args:
        origin: the source, for error messages.
        name: the name of the column.
        kind: its kind, if known.
        decimal: the decimal mark of a csv file; empty for typed tables, where the kind is never inferred from text.
    """

    def __init__(self, origin: str, name: str, kind: Kind | None = None, decimal: str = "") -> None:
        self.name = name
        self.kind = kind
        self._origin = origin
        self._decimal = decimal
        self._is_typed = not decimal
        #: False once a cell needed cleaning. A cast that fails is slow, so it is not tried again.
        self._are_plain = True
        #: The code of each category. Codes count up in the order in which the categories were read.
        self.categories: dict[str, int] = {}
        #: Whether all cells so far were whole numbers. `reader` updates this only for the columns in `data.hash`.
        self.is_whole = True
        #: The label types seen so far, see `Source.label_type`.
        self.label_types: set[str] = set()

    def read(self, cells: Any, place: Callable[[int], str]) -> NDArray[np.float64]:
        """Return an Arrow array as numbers; NaN for missing values. `place` returns where a row is, for error messages.

        Raises:
            DataError: if the cells are of another kind than earlier ones.
        """
        if self.kind == "number" and is_text(cells.type) and self._are_plain:
            # Most columns have plain numbers, and need none of the cleaning that `_convert` does.
            with suppress(pa.ArrowInvalid):
                return to_floats(cells.cast(pa.float64()))
            self._are_plain = False
        return self._numbers(self._convert(cells, place))

    def read_categories(self, cells: Any, place: Callable[[int], str]) -> Any:
        """Return the categories of a column as an Arrow array of text, without giving them codes.

        Raises:
            DataError: if their type cannot be used, or they are floats that are too large to hold all digits of an id.
        """
        if kind_of(cells.type) is None:
            raise self._unusable_type_error(cells.type, is_hashed=True)
        if (bits := _EXACT_BITS.get(cells.type)) and (pc.max(pc.abs(cells)).as_py() or 0) > 2**bits:
            raise DataError(
                f"{self._origin}: column {self.name!r} holds floats above 2**{bits}, so different ids may have been "
                "rounded to the same one, which converting them to text does not undo. For `hash`, keep them as "
                f"integers or text from the start, in pandas with dtype={{{self.name!r}: str}}"
            )
        return with_lowercase_booleans(category_names(as_text(self._convert(cells, place))))

    def holds_whole_numbers(self, cells: Any) -> bool:
        """Return whether an Arrow array holds integers, or csv text in which every cell is an integer."""
        cells = to_plain_array(cells)
        if pa.types.is_integer(cells.type):
            return True
        is_csv_text = is_text(cells.type) and not self._is_typed
        return is_csv_text and bool(pc.all(pc.match_substring_regex(cells, r"^(0|-?[1-9]\d*)$")).as_py())

    def read_labels(self, cells: Any, place: Callable[[int], str]) -> NDArray[Any]:
        """Read labels like `read`, but keep integers as integers, because a float may lose digits."""
        if pa.types.is_dictionary(cells.type) and not is_text(cells.type.value_type):
            # For a categorical of numbers, the labels are the numbers themselves.
            cells = to_plain_array(cells)
        cells = to_plain_array(self._convert(cells, place))
        types = pa.types
        if self.kind == "date":
            raise DataError(
                f"{self._origin}: the label {self.name!r} holds dates: convert them to numbers, or to text for classes"
            )
        if self.kind != "number" or types.is_null(cells.type):
            return self._numbers(cells, is_label=True)
        is_whole = types.is_integer(cells.type)
        if types.is_uint64(cells.type) and (pc.max(cells).as_py() or 0) >= 1 << 63:
            raise DataError(
                f"{self._origin}: the label {self.name!r} has numbers of 2**63 or more: convert them to text"
            )
        if types.is_boolean(cells.type):
            self.label_types.add("bool")
        else:
            self.label_types.add("integer" if is_whole else "float")
        return to_numpy(cells) if is_whole and not cells.null_count else to_floats(cells)

    def _numbers(self, cells: Any, *, is_label: bool = False) -> NDArray[np.float64]:
        if self.kind != "category":
            return to_floats(cells)
        encoded = as_text(cells).dictionary_encode()
        categories = encoded.dictionary if is_label else category_names(encoded.dictionary)
        # The last code is for missing values.
        names = [*categories.to_pylist(), ""]
        known = self.categories
        codes = np.array([known.setdefault(name, len(known)) if name else np.nan for name in names])
        return np.asarray(codes[to_numpy(encoded.indices, -1)])

    def _convert(self, cells: Any, place: Callable[[int], str]) -> Any:
        """Convert cells to a type that fits the column's kind."""
        if kind_of(cells.type) is None:
            raise self._unusable_type_error(cells.type, is_hashed=False)
        if self.kind is None and not self._is_typed and is_text(cells.type):
            cells = self._infer_and_parse(to_plain_array(cells), place)
        if cells.null_count == len(cells):
            return pa.nulls(len(cells))
        self.kind = self.kind or kind_of(cells.type)
        if self.kind in ("category", kind_of(cells.type)):
            return cells
        strings = as_text(cells)
        cells = parse_strings(strings, self._decimal)
        if not self._matches_kind(cells):
            raise self._bad_cell_error(strings, place)
        return cells

    def _infer_and_parse(self, strings: Any, place: Callable[[int], str]) -> Any:
        """Return text from a csv file with its inferred type."""
        cells = parse_strings(strings, self._decimal)
        if pa.types.is_integer(cells.type) and pc.any(pc.match_substring_regex(strings, r"^\s*0\d")).as_py():
            # Keep integers with leading zeros, such as zip codes, as text.
            return strings
        if not is_text(cells.type):
            return cells
        for kind, pattern in LOOKALIKE_PATTERNS.items():
            if pc.mean(pc.match_substring_regex(with_nulls(strings), pattern).cast(pa.int8())).as_py() > 0.5:
                self.kind = kind
                raise self._bad_cell_error(strings, place)
        return cells

    def _matches_kind(self, cells: Any) -> bool:
        return kind_of(cells.type) == self.kind or cells.null_count == len(cells)

    def _unusable_type_error(self, type_: Any, *, is_hashed: bool) -> DataError:
        if pa.types.is_nested(getattr(type_, "storage_type", type_)):
            way = "give each element a column of its own" + (", and name these in `hash`" if is_hashed else "")
        elif pa.types.is_binary(type_):
            way = "decode it first"
        else:
            way = "convert it to text first"
        way_out = "" if is_hashed else f". If it is not a feature, leave it out: ignore = [{self.name!r}]"
        return DataError(
            f"{self._origin}: column {self.name!r} holds {type_}, but a cell must be one number, date or text: {way}, "
            f"see docs/data.md#lists-vectors-and-uuids{way_out}"
        )

    def _bad_cell_error(self, strings: Any, place: Callable[[int], str]) -> DataError:
        """Return an error about the first cell that does not fit the column's kind."""
        start, stop = 0, len(strings)
        while stop - start > 1:
            middle = (start + stop) // 2
            matches = self._matches_kind(parse_strings(strings[start:middle], self._decimal))
            start, stop = (middle, stop) if matches else (start, middle)
        others = "dates such as 2024-12-31" if self.kind == "date" else "numbers"
        return DataError(
            f"{place(start)}: column {self.name!r} holds {others}, but also {safe_repr(strings[start].as_py())}: "
            "correct the cell, convert the column first, for example with pandas, "
            "or name it in `categories` or `ignore`"
        )
