"""Turns the columns of Arrow tables into arrays: features, labels and weights of rows."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.tabular.columns.cells import Kind
from paramserver.tabular.columns.column_roles import UNNAMED_LABEL_PREFIX, Columns
from paramserver.tabular.columns.column_types import LOOKALIKE_PATTERNS, ColumnConverter
from paramserver.tabular.columns.hashing import hash_cells
from paramserver.tabular.source import Rows, Source
from paramserver.wire.errors import DataError
from paramserver.wire.statistics.labels import common_type

#: Usual names of columns that only identify the rows; `df.reset_index()` creates "index".
_ID_NAME = re.compile(r"index|level_0|(.*[_ ])?id|(?-i:.*[a-z]I[dD])|row|(row[_ ]?)?(number|num|no|nr)", re.IGNORECASE)
#: A text column is useless if more than this share of its values are distinct.
_MAX_DISTINCT_SHARE = 0.9
#: With fewer rows than this, the share of distinct values is not checked.
_MIN_ROWS_FOR_DISTINCT_CHECK = 50
#: A decimal that looks like a measurement.
_DECIMAL = re.compile(r"-?\d+[.,]\d+")
#: A column with fewer distinct decimals than this may just hold the names of sizes.
_MIN_DISTINCT_DECIMALS = 10
#: Columns that are written into the rows together. They fill a cache line, which a single column would waste.
_COLUMNS_AT_ONCE = 8


def record_label_kind(source: Source, column: ColumnConverter) -> None:
    """Record the categories or the type of the labels in a source."""
    if column.kind == "category":
        source.label_categories = [*column.categories]
    elif column.label_types:
        source.label_type = common_type(column.label_types)


class TableReader:
    """Reads the chosen columns of Arrow tables that all have the same columns.

    Args:
        columns: the columns of the tables.
        place: returns where a row is, for error messages.
        decimal: the decimal mark of a csv file; empty for typed tables.
        decided: the kinds of columns of training data that are known from other rows.

    Raises:
        DataError: if a column that `choice` names does not exist.
    """

    def __init__(
        self,
        columns: Columns,
        place: Callable[[int], str],
        decimal: str = "",
        decided: Mapping[str, Kind] | None = None,
    ) -> None:
        origin = columns.origin
        choice = columns.choice
        self._origin = origin
        self._place = place
        self._allow_missing = choice.allow_missing
        self._max_categories = choice.max_categories
        self._is_training_data = choice.known is None
        self._left_out = columns.left_out
        self._partitions = columns.partitions
        roles = columns.roles()
        features, label, weight, hashed_names = roles
        self._layout = columns.layout(roles)
        known = choice.known
        kinds: dict[str, Kind]
        if known is None:
            kinds = dict(decided or {})
            kinds |= {columns.find("categories", name): "category" for name in choice.categories}
        else:
            kinds = {name: known.kinds.get(number, "number") for number, name in enumerate(features)}
            if label is not None and known.has_text_label:
                kinds[label] = "category"
        kinds |= dict.fromkeys(hashed_names, "category")
        self._features = [ColumnConverter(origin, name, kinds.get(name), decimal) for name in features]
        self._label = None if label is None else ColumnConverter(origin, label, kinds.get(label), decimal)
        self._weight = None if weight is None else ColumnConverter(origin, weight, "number", decimal)
        #: The features that become keys.
        self._hashed_columns = [*self._layout.hashed]
        #: The names of the columns that are read.
        self.names = [each.name for each in (*self._features, self._label, self._weight) if each is not None]
        #: The columns that would be features if the earlier model of a warm start had them.
        self._new_columns = _unread_columns(columns, self.names) if choice.is_warm_start else []
        #: The columns that are read, and whose first values decide their kind.
        self.names_without_kind = [name for name in self.names if name not in kinds and name != weight]
        #: The names of the features in the training data. Without a header, see `Columns.lists_numbers`.
        self.columns: Sequence[str] = features if columns.has_header or columns.lists_numbers(roles) else ()
        if known is not None and (known.has_names or known.layout.is_numbered):
            self.columns = known.columns
        #: The name of the label; empty if there is none.
        self.label = ""
        if label is not None:
            is_named = columns.has_header or label in columns.partitions
            self.label = label if is_named else f"{UNNAMED_LABEL_PREFIX}{label}"

    def read(self, table: Mapping[str, Any], start: int = 0) -> Rows:
        """Return rows as arrays.

        Args:
            table: the Arrow array of every column in `names`.
            start: the number of the first row, for error messages.

        Raises:
            DataError: if a column is of another kind than in earlier rows.
        """

        def place(row: int) -> str:
            return self._place(start + row)

        rows = len(table[self._features[0].name])
        x = np.empty((rows, len(self._features)))
        for first in range(0, len(self._features), _COLUMNS_AT_ONCE):
            group = self._features[first : first + _COLUMNS_AT_ONCE]
            by_column = np.empty((len(group), rows))
            for number, column in enumerate(group):
                by_column[number] = self._read_feature(first + number, table[column.name], place)
            x[:, first : first + len(group)] = by_column.T
        y = np.zeros(rows) if self._label is None else self._label.read_labels(table[self._label.name], place)
        return Rows(x, y, None if self._weight is None else self._weight.read(table[self._weight.name], place))

    def source(self, rows: Rows) -> Source:
        """Wrap the result of `read` in a source."""
        options: dict[str, Any] = {"weights": rows.weights, "allow_missing": self._allow_missing, "place": self._place}
        source = Source(self._origin, rows.x, rows.y, self.columns, self.label, **options)
        kinds = [column.kind for column in self._features]
        source.categories = {n: [*self._features[n].categories] for n, kind in enumerate(kinds) if kind == "category"}
        source.layout = self._layout
        source.whole = [number for number in self._hashed_columns if self._features[number].is_whole]
        source.dates = [number for number, kind in enumerate(kinds) if kind == "date"]
        if self._label is not None:
            record_label_kind(source, self._label)
        source.notes = tuple(self._notes(rows.x.shape[0])) if self._is_training_data else ()
        if self._new_columns:
            source.notes += (
                f"{Path(self._origin).name}: columns that the earlier model does not know are left out: "
                f"{', '.join(map(repr, self._new_columns)):.200}. To use them, train a new model without start",
            )
        return source

    def _read_feature(self, number: int, cells: Any, place: Callable[[int], str]) -> NDArray[Any]:
        column = self._features[number]
        if number in self._hashed_columns:
            return self._keys(self.columns[number], column, cells, place)
        values = column.read(cells, place)
        if self._hashed_columns and column.kind == "category":
            raise DataError(
                f"{self._origin}: column {column.name!r} holds categories, but `hash` does not name it. Add it there, "
                f"or leave it out: ignore = [{column.name!r}]"
            )
        return values

    def _keys(self, name: str, column: ColumnConverter, cells: Any, place: Callable[[int], str]) -> NDArray[np.int64]:
        """Return the keys of a hashed column, and remember its first categories. `name` is its name in training."""
        strings = column.read_categories(cells, place)
        if len(column.categories) <= self._max_categories:
            column.is_whole = column.is_whole and column.holds_whole_numbers(cells)
            categories = strings.unique()[: self._max_categories + 2].to_pylist()
            # Missing values have a key too.
            column.categories |= {category or "": 0 for category in categories}
        return hash_cells(name, strings)

    def _notes(self, rows: int) -> Iterator[str]:
        """Yield notes on what the user should check; `rows` is the number of rows read."""
        origin = Path(self._origin).name
        if self._left_out:
            yield (
                f"{origin}: column {self._left_out[0]!r} is left out, like the row numbers that pandas writes. If it "
                "is a feature, give it a name, in pandas with df.reset_index()"
            )
        for column in (each for number, each in enumerate(self._features) if number not in self._hashed_columns):
            if column.name in self._partitions and column.kind == "category" and _are_dates(column.categories):
                yield (
                    f"{origin}: column {column.name!r} holds the dates in the folder names, and each one is a "
                    f"category. To predict other days, leave it out: ignore = [{column.name!r}]"
                )
            elif column.kind == "category" and _are_dates(column.categories):
                yield (
                    f"{origin}: column {column.name!r} holds dates as text, so each one is a category. Convert it "
                    f"first, in pandas: df[{column.name!r}] = pandas.to_datetime(df[{column.name!r}])"
                )
            elif column.kind == "category" and _are_measurements(column.categories):
                yield (
                    f"{origin}: column {column.name!r} holds numbers as text, so each one is a category. Convert it "
                    f"first, in pandas: df[{column.name!r}] = pandas.to_numeric(df[{column.name!r}], errors='coerce')"
                )
            elif column.kind == "category" and is_mostly_unique_text(column.categories, rows):
                yield (
                    f"{origin}: column {column.name!r} has a different text in almost every row, so nothing can be "
                    f"learnt from it: leave it out, with ignore = [{column.name!r}], or make features of it first"
                )
            if column.kind == "number" and _ID_NAME.fullmatch(column.name):
                yield (
                    f"{origin}: column {column.name!r} is used as a number, but its name looks like that of an id. If "
                    "it identifies users, items or the like, add it to `hash` for a sparse model or a PyTorch module, "
                    "or to `categories` for other models. If it is just a row id, leave it out: "
                    f"ignore = [{column.name!r}]"
                )


def _unread_columns(columns: Columns, read: Collection[str]) -> list[str]:
    """Return the columns that the job's own settings would use, but that are not read."""
    choice = columns.choice
    chosen = {*map(columns.resolve, choice.features)} or {*columns.names}
    unread = chosen - {*read, *map(columns.resolve, choice.ignore)}
    return [name for name in columns.names if name in unread]


def is_mostly_unique_text(categories: Collection[str], rows: int) -> bool:
    """Return whether almost every row of a column has a different text, which is neither a date nor a number."""
    are_unique = rows >= _MIN_ROWS_FOR_DISTINCT_CHECK and len(categories) > _MAX_DISTINCT_SHARE * rows
    return are_unique and not _are_dates(categories) and not _are_measurements(categories)


def _are_measurements(categories: Iterable[str]) -> bool:
    """Return whether most of the first categories of a column are numbers with decimals, unlike codes and versions."""
    first = [name for name in islice(categories, 50) if name]
    return len(first) >= _MIN_DISTINCT_DECIMALS and sum(map(bool, map(_DECIMAL.fullmatch, first))) > len(first) / 2


def _are_dates(categories: Iterable[str]) -> bool:
    first = [name for name in islice(categories, 20) if name]
    return bool(first) and all(re.match(LOOKALIKE_PATTERNS["date"], name) for name in first)
