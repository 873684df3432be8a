"""Data from a function that the user has written, `module:function` or `file.py:function`."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from pathlib import Path
from typing import Any

from paramserver.data.memory import MemoryReader
from paramserver.data.source import ArraySource, LazySource, Source, place_in
from paramserver.data.tables.column_roles import Choice
from paramserver.data.user.user_code import explain, load_object
from paramserver.wire.errors import DataError, ParamserverError

#: Number of rows at the start that determine which columns are text columns.
SAMPLE_ROWS = 100


def open_function(name: str, base: Path | None, choice: Choice) -> Source:
    """Return a function as a source.

    A function without arguments returns all data, see `memory.open_table`. A function with the parameters `start` and
    `stop` returns only these rows, and has an attribute with the total number of rows, as in `load.rows = 1_000_000`.

    Raises:
        DataError: if the function cannot be found, fails, or returns something wrong.
    """
    function = load_object(name, base, DataError)
    if not callable(function):
        raise DataError(f"{name!r} is of type {type(function).__name__}; a function is expected")
    if {"start", "stop"} <= set(inspect.signature(function).parameters):
        return RangeSource(name, function, choice)
    return MemoryReader(repr(name), choice).source(call(name, function))


class RangeSource(LazySource):
    """A function with the parameters `start` and `stop`."""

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
        self._sample(SAMPLE_ROWS)

    def _part(self, start: int, stop: int) -> ArraySource:
        part = self._reader.source(call(self._name, self._function, start=start, stop=stop))
        if part.rows != stop - start:
            raise DataError(f"{self._name!r} returned {part.rows} rows for start={start}, stop={stop}")
        return part


def call(name: str, function: Callable[..., Any], **rows: int) -> Any:
    """Return what the user's function returns.

    Raises:
        DataError: if it fails.
    """
    try:
        return function(**rows)
    except ParamserverError:
        raise
    except Exception as error:
        raise DataError(f"{name!r} raised {explain(error)}") from error
