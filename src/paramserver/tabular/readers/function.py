"""A function as a source. It returns all rows, or the ranges of rows that a worker asks for."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.examples import call_source
from paramserver.models.loading.access import Access
from paramserver.models.loading.user_code import load_object
from paramserver.tabular.columns.column_roles import Choice
from paramserver.tabular.readers.memory import MemoryReader
from paramserver.tabular.source import (
    COLUMN_ATTRIBUTES,
    ArraySource,
    Rows,
    SelectedRows,
    Source,
    concatenate_rows,
    place_in,
    select_all,
)
from paramserver.tabular.sparse import with_features
from paramserver.wire.errors import DataError

#: Number of rows at the start that determine which columns are text columns.
SAMPLE_ROWS = 100


def open_function(name: str, access: Access, choice: Choice) -> Source:
    """Return a function as a source.

    A function without arguments returns all data, see `memory.open_table`. A function with the parameters `start` and
    `stop` returns only these rows, and has an attribute with the total number of rows, as in `load.rows = 1_000_000`.

    Raises:
        DataError: if the function cannot be found, fails, or returns something wrong.
    """
    function = load_object(name, access, DataError)
    if not callable(function):
        raise DataError(f"{name!r} is of type {type(function).__name__}; a function is expected")
    if {"start", "stop"} <= set(inspect.signature(function).parameters):
        return RangeSource(name, function, choice)
    return MemoryReader(repr(name), choice).source(call_source(name, function))


class RangeSource(Source):
    """A function with the parameters `start` and `stop`. It is called when rows are needed."""

    def __init__(self, name: str, function: Callable[..., Any], choice: Choice) -> None:
        self.place = place_in(repr(name))
        rows = getattr(function, "rows", None)
        if isinstance(rows, bool) or not isinstance(rows, int) or rows < 1:
            raise DataError(
                f"{name!r} takes start and stop, so it needs an attribute 'rows' of 1 or more; found {rows!r}"
            )
        self._name, self._function = name, function
        self._reader = MemoryReader(repr(name), choice)
        self.rows = rows
        first = self._part(0, min(rows, SAMPLE_ROWS))
        self.features, self._first = first.features, first.rows_at_hand
        self._copy_description(first)

    def _part(self, start: int, stop: int) -> ArraySource:
        part = self._reader.source(call_source(self._name, self._function, start=start, stop=stop), start)
        if part.rows != stop - start:
            raise DataError(f"{self._name!r} returned {part.rows} rows for start={start}, stop={stop}")
        return part

    def _copy_description(self, part: Source) -> None:
        for each in COLUMN_ATTRIBUTES:
            setattr(self, each, getattr(part, each))

    @property
    def rows_at_hand(self) -> Rows:
        """The rows from which the columns were inferred."""
        return self._first

    def read_rows(self, start: int, stop: int) -> Rows:
        """Read these rows."""
        part = self._part(start, stop)
        part.place = lambda row: self.place(start + row)
        part.notes = tuple(dict.fromkeys((*self.notes, *part.notes)))
        self._copy_description(part)
        return part.read_rows(0, part.rows)

    def select(self, rows: NDArray[np.int64]) -> SelectedRows:
        """Read each range of consecutive rows among these."""
        ranges = np.split(rows, np.flatnonzero(np.diff(rows) > 1) + 1)
        notes = self.notes
        parts = [self.read_rows(int(each[0]), int(each[-1]) + 1) for each in ranges]
        if len(parts) == 1:
            return select_all(parts[0])
        # A short range says little about a column, so keep the notes on the first rows.
        self.notes = notes
        widths = {part.x.shape[1] for part in parts}
        if not isinstance(parts[0].x, np.ndarray):
            parts = [part._replace(x=with_features(part.x, max(widths))) for part in parts]
        elif len(widths) > 1:
            row, width = next(
                (int(each[0]), part.x.shape[1])
                for each, part in zip(ranges, parts, strict=True)
                if part.x.shape[1] != self.features
            )
            raise DataError(f"{self.place(row)}: {width} features found, but the first row has {self.features}")
        joined = concatenate_rows(parts)
        if joined.y.dtype.kind == "f" and any(part.y.dtype.kind != "f" for part in parts):
            self.label_type = "float"
        return select_all(joined)
